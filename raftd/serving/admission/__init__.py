"""Overload control: fair queuing, the account of unsent bytes, shares of a limit."""
