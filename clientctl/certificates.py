"""`clientctl.tools.certificates.issuing`, under the path that programs import."""

import sys

from clientctl.tools.certificates import issuing
from clientctl.tools.certificates.issuing import *  # noqa: F403  # for type checkers

sys.modules[__name__] = issuing
