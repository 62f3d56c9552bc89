"""Input and output: the standard streams, files named by the user, and buffering for slow readers."""
