"""The data directory, LMDB environments, disk errors."""
