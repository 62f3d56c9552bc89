"""The `clientctl` command."""
