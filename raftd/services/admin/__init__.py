"""The Cluster and Maintenance services."""
