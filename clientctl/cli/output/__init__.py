"""Output formats and exit statuses."""
