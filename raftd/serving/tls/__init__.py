"""Certificate-based access control for nodes and proxies."""
