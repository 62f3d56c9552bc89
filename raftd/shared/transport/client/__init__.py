"""The client side of gRPC: channels and their connections."""
