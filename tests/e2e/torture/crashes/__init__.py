"""The real store, with power losses in each of its syncs.

`life` is a process that writes, and remarks its `promises` in the trace. `search` follows the trace, and lets
`recovery` open what a power loss may leave. `contents` says what entries and tables must hold.
"""
