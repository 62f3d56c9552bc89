"""Shrinks a failing script to the steps that its failure needs."""

from collections.abc import Callable
from dataclasses import replace

from tests.full_stack.script import Script

ATTEMPTS_MAX = 400


def shrink(script: Script, fails: Callable[[Script], bool]) -> Script:
    """Return a shorter script that still `fails`. It is minimal in its steps and settings, unless
    `ATTEMPTS_MAX` is reached first."""
    attempts, before = 0, None
    while script != before:
        before = script
        for part in ("steps", "settings"):
            size = len(getattr(script, part))
            while size:
                for start in reversed(range(0, len(getattr(script, part)), size)):
                    if (attempts := attempts + 1) > ATTEMPTS_MAX:
                        return script
                    lines = getattr(script, part)
                    if fails(shorter := replace(script, **{part: lines[:start] + lines[start + size :]})):
                        script = shorter
                size //= 2
    return script
