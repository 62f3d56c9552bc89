"""Runs the Trio client on a background thread, for `clientctl.sync` and `clientctl.aio`."""
