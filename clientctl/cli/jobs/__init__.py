"""Runs the commands that a user gives to `lock` and `watch`."""
