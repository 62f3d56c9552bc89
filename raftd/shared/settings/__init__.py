"""Flags, environment variables and configuration files."""
