"""SSH to a cluster's machines: one connection for each, which carries all requests and tunnels of a run.

They are multiplexed by a program that is sent along, and that must run on Python 3.9. OpenSSH's connection
sharing would need a writable socket, forwarding that hardened machines forbid, and a login shell for each
request.
"""
