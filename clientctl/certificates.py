"""`clientctl.tools.certificates.directory`, under the path that programs import."""

import sys

from clientctl.tools.certificates import directory
from clientctl.tools.certificates.directory import *  # noqa: F403  # for type checkers

sys.modules[__name__] = directory
