"""A fast start for get, put and del: one blocking call, without importing click, Trio or protobuf.

Those modules take longer to import than the call takes, which dominates scripts that run `clientctl` in a
loop. Anything unusual falls back to `clientctl.cli.application`.
"""
