"""Who the clients are and what they do: rates, the slow log, the audit log."""
