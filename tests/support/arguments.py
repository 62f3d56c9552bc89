"""Arguments that the campaigns share. A campaign over nothing would pass, so they refuse one."""

import argparse
import re


def seeds(text: str) -> range:
    if (found := re.fullmatch(r"(?P<first>\d+):(?P<end>\d+)", text)) and (
        chosen := range(int(found["first"]), int(found["end"]))
    ):
        return chosen
    raise argparse.ArgumentTypeError("give FIRST:END, as in 0:1000; END must be above FIRST")


def count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError("give a whole number, 0 or more")
    return int(text)


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("give a whole number, 1 or more")
    return int(text)
