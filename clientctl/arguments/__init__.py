"""Parses and checks what callers pass in: durations, key ranges, endpoints, output files and settings."""
