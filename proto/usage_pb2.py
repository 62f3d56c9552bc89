"""`raftd.shared.pb.usage_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import usage_pb2
from raftd.shared.pb.usage_pb2 import *  # for type checkers

sys.modules[__name__] = usage_pb2
