"""The parts that locks, elections, schedules and caches are built from."""
