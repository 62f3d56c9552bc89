"""Finding out which server is at an address, for clients and proxies."""
