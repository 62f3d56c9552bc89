"""Helpers for `clientctl.mirror.Mirror`, which reads the source and decides what to copy.

`checks` rejects an unsuitable destination at startup. `writer` applies changes to the destination, and
`lease_copies` gives them leases there. All calls go through a `Side`, which retries them.
"""
