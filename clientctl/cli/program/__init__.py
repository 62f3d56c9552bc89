"""The commands about this program: its help, its version and its completion."""
