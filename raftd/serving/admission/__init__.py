"""Overload control: fair queuing, accounting for unsent bytes, and each client's share of a limit."""
