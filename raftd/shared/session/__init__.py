"""The session stream between clients, proxies and nodes, and its sending side: sessions, batches, retries."""
