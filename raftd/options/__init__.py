"""A node's configuration: `declarations` defines the flags, and `rules` checks how they are combined."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Self

from raftd.options import rules
from raftd.options.declarations import NodeOptions


@dataclass(frozen=True, kw_only=True)
class NodeConfiguration(NodeOptions):
    """The configuration of one node; an etcd member's configuration works too."""

    def completed(self) -> Self:
        return rules.completed(self)

    def problems(self, invalid: Collection[str] = ()) -> Iterator[str]:
        yield from super().problems(invalid)
        yield from rules.problems(self, invalid)

    def not_obeyed(self) -> dict[str, str]:
        return super().not_obeyed() | rules.unwise(self)
