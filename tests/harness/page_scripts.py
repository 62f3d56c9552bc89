"""Lints the web pages' scripts: `python -m tests.harness.page_scripts BIOME`, as `make lint-pages` runs it.

The files of a page share one scope, so each page's script is checked as it is served.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from proxyd.pages.responses import assembled

RULES = {
    "recommended": True,
    # A page need not use all of a file that it shares with the other.
    "correctness": {"noUndeclaredVariables": "error", "noUnusedVariables": "off"},
    # Binary values are recognized by their control characters, and the scripts are no modules.
    "suspicious": {"noControlCharactersInRegex": "off", "noRedundantUseStrict": "off"},
}

if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        Path(folder, "biome.json").write_text(json.dumps({"linter": {"rules": RULES}}))
        for page in ("keys", "status"):
            (script,) = re.findall(rb"<script>(.*)</script>", assembled(f"{page}_page.html"), re.DOTALL)
            Path(folder, f"{page}.js").write_bytes(script)
        sys.exit(subprocess.call([Path(sys.argv[1]).resolve(), "lint", "--error-on-warnings"], cwd=folder))
