"""Implements gRPC on Trio's sockets; this level has what clients and servers share."""
