"""The session stream between clients, proxies and nodes, and its sending side: sessions, batches, retries.

It exists beside etcd's protocol because a call costs tens of microseconds in Python, and one more command in
a message almost nothing.
"""
