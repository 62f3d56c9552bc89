"""What the cluster should be: `cluster.toml`, and the machines' folders that follow from it."""
