"""Surveys a cluster's members, and reconciles the membership with a declared list."""
