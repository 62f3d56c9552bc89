"""What each daemon needs: signals, logs, systemd, metrics, health."""
