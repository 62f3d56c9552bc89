"""The infrastructure of a daemon: signals, logging, systemd integration, metrics and health checks."""
