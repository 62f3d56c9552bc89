"""An alias of `raftd.shared.errors` under its public import path."""

import sys

from raftd.shared import errors
from raftd.shared.errors import *  # for type checkers

sys.modules[__name__] = errors
