"""SSH to a cluster's machines: one connection for each, which carries all requests and tunnels of a run."""
