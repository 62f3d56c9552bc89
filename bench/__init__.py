"""Local clusters, load generators and benchmarks."""

import sys

from raftd.shared._old_paths import OldPaths

_MOVED = {f"bench.trials.{it}": f"bench.{it}" for it in ("comparison", "lone_put")}
sys.meta_path.append(OldPaths(lambda name: _MOVED.get(name, name)))
