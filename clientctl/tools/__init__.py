"""The operator's tools, which the commands run: backup, certificates, machines and members."""
