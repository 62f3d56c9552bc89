"""Loads and validates certificates, and extracts the identities and roles in them."""
