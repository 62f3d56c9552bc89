"""A cluster's own certificate authorities (CAs), and the certificates that they issue."""
