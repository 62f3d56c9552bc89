"""Evaluates write commands, and turns them into write sets."""
