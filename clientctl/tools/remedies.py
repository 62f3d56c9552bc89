"""Advice that contains commands as data, so that they can be formatted for the machine and cluster where the
advice is shown."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple


class Command:
    """A command of `clientctl`, without the flags that say which cluster it is for."""

    def __init__(self, name: str, *arguments: str) -> None:
        self.name = name
        self.arguments = arguments

    @property
    def uses_directory(self) -> bool:
        """True if the command finds its cluster through the directory of `setup`, not through a client's
        settings."""
        return self.name in ("setup", "deliver", "restore", "snapshot save")


SETUP: Final = Command("setup")
DELIVER: Final = Command("deliver")

Remedy = str | tuple[str | Command, ...]
"""What to do about a problem: words, or words with commands between them."""


class Place(NamedTuple):
    """The machine on which a remedy is shown, and the flags that commands need there to reach the cluster. By
    default, they need none."""

    cluster_flags: Sequence[str] = ()
    directory: Path | None = None
    """The directory of `setup`, unless commands find it by themselves."""
    has_client_settings: bool = True
    """False on a computer that has only that directory, so that a client's commands must run on a node."""

    def format(self, remedy: Remedy) -> str:
        """Return a remedy as text, with its commands in backquotes."""
        if isinstance(remedy, str):
            return remedy
        return "".join(part if isinstance(part, str) else self._mention(part) for part in remedy)

    def command_line(self, command: Command) -> str:
        """Return what to type into a shell."""
        if not command.uses_directory:
            arguments = (*command.arguments, *self.cluster_flags)
        elif self.directory is not None:
            arguments = ("--dir", str(self.directory), *command.arguments)
        else:
            arguments = command.arguments
        return shlex.join(["clientctl", *command.name.split(), *arguments])

    def _mention(self, command: Command) -> str:
        line = self.command_line(command)
        return (
            f"`{line}`" if command.uses_directory or self.has_client_settings else f"`sudo {line}` on a node"
        )
