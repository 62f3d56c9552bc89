"""Commands for members, endpoints, snapshots and alarms."""
