"""A cluster's members: what they report, and how they change to a declared set."""
