"""SSH to a cluster's machines: one connection per machine carries all of a run's requests and tunnels.

They are multiplexed by a program that is sent over the connection, and that must run on Python 3.9. OpenSSH's
connection sharing would need a writable socket, forwarding that hardened machines forbid, and a login shell
for each request.
"""
