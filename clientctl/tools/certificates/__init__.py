"""A cluster's own certificate authorities, and what they issue."""
