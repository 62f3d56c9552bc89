"""The building blocks of locks, elections, schedules and caches."""
