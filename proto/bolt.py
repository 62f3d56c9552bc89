"""An alias of `raftd.shared.bolt` under its public import path."""

import sys

from raftd.shared import bolt
from raftd.shared.bolt import layout, reader, writer

sys.modules[__name__] = bolt
for module in (layout, reader, writer):
    sys.modules[module.__name__.replace("raftd.shared", "proto")] = module
