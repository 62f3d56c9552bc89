"""`raftd.shared.pb.auth_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import auth_pb2
from raftd.shared.pb.auth_pb2 import *  # for type checkers

sys.modules[__name__] = auth_pb2
