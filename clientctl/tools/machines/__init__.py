"""A cluster's machines: their description, their folders, and the delivery of these over SSH."""
