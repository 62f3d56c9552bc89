"""The fast start of get, put and del: one blocking call, without click, Trio and protobuf.

A script that calls `clientctl` in a loop waits mostly for Python: these modules take longer to load than the
call takes. Whatever is unusual is left to `clientctl.cli.application`.
"""
