"""The session stream between clients, proxies and nodes, and its sending side: sessions, batches, retries.

It exists in addition to etcd's protocol because a gRPC call costs tens of microseconds in Python, whereas
adding one more command to a message costs almost nothing.
"""
