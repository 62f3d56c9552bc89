"""`python -m bench`."""

from bench.main import main

main(prog_name="raftd-bench")
