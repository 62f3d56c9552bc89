"""The operator's tools, which the commands run: backup, certificates, machines, members and users."""
