"""`raftd.shared.pb.peer_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import peer_pb2
from raftd.shared.pb.peer_pb2 import *  # for type checkers

sys.modules[__name__] = peer_pb2
