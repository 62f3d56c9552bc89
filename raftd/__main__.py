"""Runs raftd as `python -m raftd`."""

from raftd.main import main

main()
