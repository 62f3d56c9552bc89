"""The script of a seed. Each has its own mix of steps, and calls crowd around its faults."""

from random import Random

from tests.whole_path import bounds
from tests.whole_path.addresses import ADMINISTRATOR, CLIENTS
from tests.whole_path.administrator import Administrator
from tests.whole_path.clients import Client
from tests.whole_path.faults import Faults
from tests.whole_path.plots import PLOTS
from tests.whole_path.script import Script, Setting, Step
from tests.whole_path.vocabulary import BLANKS, NODES, PROXIES, sentences

SIZES = (1, 2, 3, 3, 3, 3, 3, 3, 3, 5)
LENGTH_S = (2, 7)
CLIENTS_USED = (2, 5)
CALLS = (20, 70)
FAULTS = (2, 12)
ADMINISTRATIONS = (0, 0, 0, 1, 3, 6)
VICTIMS = (*NODES, *PROXIES, "leader", "leader", "nodes")
EMPHASES = (0.02, 1, 1, 4)
"""Factors for the weight of a sentence."""
CALLS_AROUND_S = (-0.008, -0.004, -0.002, 0.005, 0.05, 0.6)
"""For each of these a call begins up to so long after a fault."""
CHAINED_SHARE, CHAINED_S = 0.3, 0.1
"""That share of the faults comes within this time after another."""
PLOT_SHARE, PROLOGUE_SHARE = 0.6, 0.4
"""Of the plots the latter share comes before all other steps, which could spoil it."""
SHORT_LOG_SHARE, SMALL_BOUND_SHARE = 0.5, 0.15


def script_of(seed: int) -> Script:
    random = Random(seed)
    length_s = random.uniform(*LENGTH_S)
    changes = [random.uniform(0, length_s) for _ in range(random.choice(ADMINISTRATIONS))]
    faults: list[float] = []
    for _ in range(random.randint(*FAULTS)):
        if faults and random.random() < CHAINED_SHARE:
            faults.append(random.choice(faults + changes) + random.uniform(0, CHAINED_S))
        else:
            faults.append(random.uniform(0, length_s))
    calls = [random.triangular(0, length_s, 0) for _ in range(random.randint(*CALLS))]
    calls += [abs(at + random.uniform(0, most_s)) for at in faults + changes for most_s in CALLS_AROUND_S]
    steps = [
        *_steps(random, Client, random.sample(CLIENTS, random.randint(*CLIENTS_USED)), calls),
        *_steps(random, Administrator, [ADMINISTRATOR], changes),
        *_steps(random, Faults, list(VICTIMS), faults),
    ]
    if random.random() < PLOT_SHARE:
        plot = _plot(random)
        if random.random() < PROLOGUE_SHARE:
            steps = plot + _later(steps, plot[-1].at)
        else:
            steps += _later(plot, random.uniform(0, length_s / 2))
    return Script(seed, _settings(random), tuple(sorted(steps)))


def _steps(random: Random, actor: type, names: list[str], times: list[float]) -> list[Step]:
    known = sentences(actor)
    chosen = random.choices(known, [it.weight * random.choice(EMPHASES) for it in known], k=len(times))
    return [
        Step(round(at, 3), random.choice(names), sentence.draw(random))
        for at, sentence in zip(times, chosen, strict=True)
    ]


def _plot(random: Random) -> list[Step]:
    choices = BLANKS | {"writer": CLIENTS, "proxied": [name for name in CLIENTS if name.endswith("p1")]}
    text = random.choice(PLOTS).format_map({name: random.choice(values) for name, values in choices.items()})
    return list(Script.parse(text).steps)


def _later(steps: list[Step], seconds: float) -> list[Step]:
    return [step._replace(at=round(step.at + seconds, 3)) for step in steps]


def _settings(random: Random) -> tuple[Setting, ...]:
    choices = {"nodes": SIZES} | (bounds.SHORT_LOG if random.random() < SHORT_LOG_SHARE else {})
    choices |= {name: values for name, values in bounds.OTHERS.items() if random.random() < SMALL_BOUND_SHARE}
    return tuple(Setting(name, random.choice(values)) for name, values in choices.items())
