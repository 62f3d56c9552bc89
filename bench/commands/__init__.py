"""The commands of `raftd-bench`: their flags, and what they print. Only `bench.main` imports them."""
