"""`raftd.shared.pb.kv_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import kv_pb2
from raftd.shared.pb.kv_pb2 import *  # for type checkers

sys.modules[__name__] = kv_pb2
