"""The server side of gRPC: listeners, connections and calls, and HTTP/1.1 on the same port."""
