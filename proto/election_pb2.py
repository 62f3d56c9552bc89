"""`raftd.shared.pb.election_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import election_pb2
from raftd.shared.pb.election_pb2 import *  # for type checkers

sys.modules[__name__] = election_pb2
