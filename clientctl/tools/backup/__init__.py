"""Continuous backup to a directory or a bucket, and restore to any moment. See docs/guides/backup.md."""
