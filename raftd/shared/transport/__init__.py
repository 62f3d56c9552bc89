"""Implements gRPC on Trio's sockets. The modules at this level are shared by clients and servers."""
