"""`raftd.shared.pb.table_pb2`, under the path that programs import."""

import sys

from raftd.shared.pb import table_pb2
from raftd.shared.pb.table_pb2 import *  # for type checkers

sys.modules[__name__] = table_pb2
