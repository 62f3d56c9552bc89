"""A proxy's view of the cluster: the leader table, node selection and links to nodes."""
