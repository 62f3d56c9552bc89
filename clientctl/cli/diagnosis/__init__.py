"""The commands that inspect a cluster: doctor, endpoint, top, du and check."""
