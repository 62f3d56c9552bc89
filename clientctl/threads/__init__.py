"""Runs the Trio client on a background thread, for `clientctl.sync` and `clientctl.aio`.

This way, retries, sessions and failover are implemented only once, at the cost of two thread switches per
call.
"""
