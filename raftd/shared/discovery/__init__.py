"""Lets clients and proxies find out which server is at an address."""
