"""A fast start for get, put, del and `endpoint health`: blocking calls, without importing click, Trio,
protobuf or cryptography.

Those modules take longer to import than the call takes, which dominates scripts that run `clientctl` in a
loop. Anything unusual falls back to `clientctl.cli.application`.
"""
