"""Runs `raftd`, `proxyd` or `clientctl` with the timers and sizes shortened that have no flag."""

import runpy
import sys

from raftd import config
from raftd.shared.tls import limits

limits.CERTIFICATES_POLL_S = 0.5
limits.RECONNECT_BEFORE_EXPIRY_S = 3.0
config.DEFRAGMENT_GAIN_BYTES = 4 << 20
config.PEERS_STABLE_S = 2.0
config.DEFRAGMENT_TURN_S = 2.0

del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__")
