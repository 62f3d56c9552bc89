"""The commands that read, write and watch keys."""
