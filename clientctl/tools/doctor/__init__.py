"""The rules by which `doctor` finds problems, and their remedies: in the cluster, and on its machines."""
