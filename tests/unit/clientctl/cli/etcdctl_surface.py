"""Makes `surface-etcdctl.json`: the commands of etcdctl and their flags, from its help texts.

    python -m tests.unit.clientctl.cli.etcdctl_surface /usr/bin/etcdctl OTHER_RELEASE_OF_ETCDCTL

writes the commands and flags that any of these releases has, and those of `NEWER`.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

SURFACE = Path(__file__).with_name("surface-etcdctl.json")
NEWER = {
    "": {"--max-request-bytes": "value", "--max-recv-bytes": "value"},
    "get": dict.fromkeys(("--min-create-rev", "--max-create-rev", "--min-mod-rev", "--max-mod-rev"), "value"),
    "del": {"--range": "switch"},
    "make-mirror": {"--rev": "value", "--max-txn-ops": "value"},
}
"""What etcdctl 3.6 has in addition, of which there is no package."""
_FLAG = re.compile(r"^\s+(?:(-\w), )?(--[\w-]+)(\[=\w+\])?", re.MULTILINE)


def help_of(program: str, *subcommand: str) -> str:
    """Return the help text of a command, or of the program itself."""
    words = [program, *subcommand, "--help"]
    return subprocess.run(
        words, capture_output=True, text=True, check=True, env={**os.environ, "ETCDCTL_API": "3"}
    ).stdout


def flags(text: str) -> dict[str, str]:
    """Return the flags in a help text, each with `switch` or `value`. A switch shows its default in
    brackets."""
    found = {}
    for short, long, default in _FLAG.findall(text):
        for spelling in (short, long):
            if spelling:
                found[spelling] = "switch" if default else "value"
    return found


def surface(program: str) -> dict[str, dict[str, str]]:
    """Return the flags of each command and each group of commands. The empty name has the global flags."""
    text = help_of(program)
    names = re.findall(r"^\t(\S+(?: \S+)*)\t", text.partition("COMMANDS:")[2], re.MULTILINE)
    groups = {name.partition(" ")[0] for name in names if " " in name}
    subcommands = {
        name: flags(help_of(program, *name.split()).partition("GLOBAL OPTIONS:")[0])
        for name in sorted({*names, *groups})
    }
    return {"": flags(text), **subcommands}


def main(programs: list[str]) -> None:
    """Write what any of the programs has."""
    together = {subcommand: dict(found) for subcommand, found in NEWER.items()}
    for program in programs:
        for subcommand, found in surface(program).items():
            together.setdefault(subcommand, {}).update(found)
    SURFACE.write_text(json.dumps(together, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
