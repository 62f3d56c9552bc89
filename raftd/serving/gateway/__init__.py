"""etcd's JSON gateway: HTTP with JSON in front of the same handlers that serve gRPC.

`application` dispatches requests, each wrapped in an `exchange`. `routes` maps paths to methods, `calls`
invokes their handlers, and `encoding` is etcd's JSON mapping of protobuf, which `rendering` applies to large
replies in slices. `client_port` combines the gateway with monitoring.
"""
