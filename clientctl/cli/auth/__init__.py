"""Commands for users, roles and certificates."""
