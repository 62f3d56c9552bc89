"""Fault injection, and measuring the outages."""
