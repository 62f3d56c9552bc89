"""The results of a benchmark: statistics, tables, plots and JSON."""
