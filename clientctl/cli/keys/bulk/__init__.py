"""`export` and `import`, which move many keys out of and into a cluster as human-readable files."""
