"""The formats of the state machine's tables and log entries."""
