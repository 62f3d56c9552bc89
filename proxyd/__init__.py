"""proxyd: a proxy that gives clients a single endpoint for a raftd cluster."""
