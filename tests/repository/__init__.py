"""The repository's own files: its structure, the manual and the deployment files."""
