"""The Python programs in the README and the manual."""

import re

from docs.generators.console import DOCS

ROOT = DOCS.parent


def programs():
    for page in (ROOT / "README.md", *sorted(DOCS.rglob("*.md"))):
        found = re.findall(r"^ *```py(?:thon)?\n(.+?)^ *```$", page.read_text(), re.MULTILINE | re.DOTALL)
        if page.stem == "concepts":  # its examples continue each other
            found = ["".join(found)]
        yield from ((f"{page.stem}_{number}", program) for number, program in enumerate(found, 1))


PROGRAMS = dict(programs())
WORKER, SERVICE, FOLLOWER = "recipes_10", "recipes_13", "stubs_2"
"""The worker that handles SIGTERM, the FastAPI service and the stubs' program have tests of their own."""
