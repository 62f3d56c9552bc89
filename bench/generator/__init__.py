"""The load generator: clients, keys and samples."""
