"""One package at a time, in the test's process."""
