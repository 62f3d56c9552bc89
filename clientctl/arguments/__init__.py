"""Parses and checks what callers pass in: durations, key ranges, endpoints and settings."""
