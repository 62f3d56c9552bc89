"""The commands for certificates, authentication, users and roles."""
