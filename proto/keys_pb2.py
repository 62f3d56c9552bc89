"""`raftd.shared.pb.keys_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import keys_pb2
from raftd.shared.pb.keys_pb2 import *  # for type checkers

sys.modules[__name__] = keys_pb2
