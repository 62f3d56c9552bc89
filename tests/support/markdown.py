"""Reads the headings of a Markdown page."""

import re


def headings(path):
    prose = re.sub(r"(?ms)^```.*?^```$", "", path.read_text())  # a comment in a program is not a heading
    return re.findall(r"^#+ (.+)$", prose, re.MULTILINE)


def anchors(path):
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings(path)}
