"""`clientctl.tools.certificates.issuing`, under the path that programs import."""

import sys

from raftd.shared.systems import refuse_on_windows

# ruff: noqa: E402
refuse_on_windows("clientctl.certificates", ImportError)  # before the imports that would fail there

from clientctl.tools.certificates import issuing
from clientctl.tools.certificates.issuing import *  # noqa: F403  # for type checkers

sys.modules[__name__] = issuing
