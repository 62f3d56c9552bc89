"""The parts of `clientctl.mirror.Mirror`, which itself reads the source and decides what to copy.

`checks` refuses an unsuitable destination at the start. `writer` applies changes to the destination, and
`lease_copies` gives them leases there. All calls go through a `Side`, which retries them.
"""
