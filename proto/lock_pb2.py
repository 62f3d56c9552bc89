"""`raftd.shared.pb.lock_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import lock_pb2
from raftd.shared.pb.lock_pb2 import *  # for type checkers

sys.modules[__name__] = lock_pb2
