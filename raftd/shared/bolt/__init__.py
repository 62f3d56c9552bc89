"""Reads and writes etcd's database files, which are also its snapshots. This package also provides a
temporary map for converting such a file, and calculates the space needed to restore it."""
