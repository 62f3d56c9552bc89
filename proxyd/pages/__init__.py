"""The web pages `/status` and `/keys`."""
