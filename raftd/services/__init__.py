"""A node's gRPC services: etcd's API, the session stream and the leader table. Each decodes a request, calls
the node and sends the reply."""
