"""Reads the `console` blocks of the manual: commands behind a prompt, each followed by its output."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
PROMPT = re.compile(r"(\w+)?((?<=\w)#|\$) (.*)")


@dataclass
class Step:
    machine: str | None
    command: str
    output: str = ""
    is_root: bool = True

    def accepts(self, printed):
        """Whether the command printed what the page shows, if it shows anything. `…` stands for any text."""
        pattern = ".*".join(map(re.escape, self.output.strip().split("…")))
        return not self.output or bool(re.fullmatch(pattern, printed.strip(), re.DOTALL))


def sections(page):
    """Return the steps of a page by heading."""
    return {heading: [step for block in found for step in block] for heading, found in blocks(page).items()}


def blocks(page):
    """Return the blocks of a page by heading, each as a list of steps."""
    found = {}
    for section in f"## \n{(DOCS / page).read_text()}".split("\n## "):
        texts = re.findall(r"^ *```console\n(.+?)^ *```$", section, re.MULTILINE | re.DOTALL)
        if texts:
            heading = section.removeprefix("## ").partition("\n")[0]
            found[heading] = [steps(textwrap.dedent(text)) for text in texts]
    return found


def steps(block):
    """Return the steps of one block."""
    found, in_here_document = [], False
    for line in block.splitlines():
        if not in_here_document and (prompt := PROMPT.fullmatch(line)):
            machine, sign, command = prompt.groups()
            found.append(Step(machine, command, is_root=sign == "#"))
            in_here_document = line.endswith("<<'END'")
        elif in_here_document or line.startswith(" "):
            found[-1].command += f"\n{line}"
            in_here_document = in_here_document and line != "END"
        else:
            found[-1].output += f"{line}\n"
    return found
