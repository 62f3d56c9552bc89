"""`raftd.shared.pb.session_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import session_pb2
from raftd.shared.pb.session_pb2 import *  # for type checkers

sys.modules[__name__] = session_pb2
