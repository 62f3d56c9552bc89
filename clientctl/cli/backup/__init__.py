"""The commands for the continuous backup, snapshots and mirrors."""
