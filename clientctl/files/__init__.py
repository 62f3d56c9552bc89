"""Input and output: the standard streams, files that a user names, and output whose reader is slow."""
