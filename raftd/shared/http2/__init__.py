"""HTTP/2 and gRPC as a protocol, without I/O."""
