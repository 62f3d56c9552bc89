"""The Auth service, passwords and tokens."""
