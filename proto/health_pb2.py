"""`raftd.shared.pb.health_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import health_pb2
from raftd.shared.pb.health_pb2 import *  # for type checkers

sys.modules[__name__] = health_pb2
