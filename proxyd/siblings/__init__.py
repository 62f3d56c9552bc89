"""Coordinates the proxies that run behind the same load balancer on one machine, so that they report combined
figures and keep their clients evenly spread."""
