"""etcd's database files, which are also its snapshots: reading and writing them, a temporary map for
converting one, and the space that its restore needs."""
