"""The checks that `doctor` runs on the cluster and its machines, and the remedies that it suggests."""
