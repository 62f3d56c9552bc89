"""Server code that nodes and proxies share, and that clients do not need."""
