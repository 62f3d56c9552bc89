"""Certificates, identities, access control by role."""
