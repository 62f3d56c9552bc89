"""Calls to servers: links, failover, retries, and the streams of sessions and watches."""
