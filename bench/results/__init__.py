"""The results of a benchmark: statistics, tables, plots and JSON."""

import sys

from bench import statistics, tables
from bench.clusters import usage
from bench.generator import progress

# These modules have moved to lower layers, and keep their former import paths.
for _moved in (progress, statistics, tables, usage):
    sys.modules[f"{__name__}.{_moved.__name__.rpartition('.')[2]}"] = _moved
