"""Manages the data directory and its LMDB environments, and handles disk errors."""
