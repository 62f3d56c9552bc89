"""HTTP/2 and gRPC as a protocol, without I/O.

Our settings ask for large windows, and for no header table, which makes header blocks cacheable. A client
that ignores them is served all the same, but its headers are decoded for each call.
"""
