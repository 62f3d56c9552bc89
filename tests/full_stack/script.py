"""A script and its text. The seed decides all that the steps leave open: latencies, and who runs when.

seed 17
set nodes 3
0.250 plain-at-p1 puts a          # a comment
0.251 leader is killed for 0.8 s
"""

from dataclasses import dataclass
from typing import NamedTuple, Self


class Step(NamedTuple):
    at: float
    """Seconds since the cluster first had a leader."""
    who: str
    words: str

    def __str__(self) -> str:
        return f"{self.at:7.3f} {self.who} {self.words}"


class Setting(NamedTuple):
    name: str
    value: int


@dataclass(frozen=True)
class Script:
    seed: int
    settings: tuple[Setting, ...]
    steps: tuple[Step, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises ValueError."""
        seed, settings, steps = 0, [], []
        for line in text.splitlines():
            try:
                match line.partition("#")[0].split():
                    case ["seed", number]:
                        seed = int(number)
                    case ["set", name, value]:
                        settings.append(Setting(name, int(value)))
                    case [at, who, *words]:
                        steps.append(Step(float(at), who, " ".join(words)))
                    case [_]:
                        raise ValueError
            except ValueError:
                raise ValueError(f"{line.strip()!r} is neither a seed, a setting nor a step") from None
        return cls(seed, tuple(settings), tuple(steps))

    def heading(self) -> list[str]:
        return [f"seed {self.seed}", *(f"set {name} {value}" for name, value in self.settings)]
