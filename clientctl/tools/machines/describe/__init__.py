"""The cluster's desired state: `cluster.toml`, and the machines' folders that are generated from it."""
