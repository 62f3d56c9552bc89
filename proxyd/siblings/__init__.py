"""Several proxyd behind one load balancer on a machine: they report as one, and keep their clients spread."""
