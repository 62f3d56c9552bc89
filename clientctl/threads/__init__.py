"""Runs the Trio client on a background thread, for `clientctl.sync` and `clientctl.aio`.

Retries, sessions and failover thus exist once, at the price of two thread switches for each call.
"""
