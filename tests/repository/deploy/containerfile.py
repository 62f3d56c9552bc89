"""The text of the Containerfile, and its defaults."""

import re

from tests.repository.deploy.stack import DEPLOY

IMAGE = (DEPLOY / "container" / "Containerfile").read_text()
OF_IMAGE = dict(re.findall(r"\b((?:RAFTD|PROXYD)_\w+)=(\S+)", IMAGE))
"""The variables that the image sets."""
