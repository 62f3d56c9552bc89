"""The HTTP/2 and gRPC protocols, implemented without I/O.

Our settings ask for large windows, and for no header table, which makes header blocks cacheable. A client
that ignores them is still served, but its headers are decoded for each call.
"""
