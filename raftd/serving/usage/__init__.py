"""Tracks who the clients are and what they do, for request rates, the slow request log and the audit log."""
