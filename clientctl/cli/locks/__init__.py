"""The commands for leases, locks and elections."""
