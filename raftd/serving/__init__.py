"""What nodes and proxies both run, and no client needs."""
