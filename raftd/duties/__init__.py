"""Background work: lease expiry, compaction, space reclamation, alarms, health checks and member changes."""
