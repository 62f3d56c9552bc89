"""The commands for members, alarms, compaction and defragmentation."""
