"""`raftd.shared.pb.rpc_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import *  # for type checkers

sys.modules[__name__] = rpc_pb2
