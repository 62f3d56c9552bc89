"""The script of a seed. Each has its own features and mix of steps, and calls cluster around its faults."""

import re
from random import Random

from tests.full_stack import beliefs, bounds
from tests.full_stack.addresses import (
    ADMINISTRATOR,
    GRPC_CLIENTS,
    JSON_CLIENTS,
    OPERATOR,
    UPLOADER,
    USER_ADMIN,
)
from tests.full_stack.faults import Faults
from tests.full_stack.ledger import CONTENTION
from tests.full_stack.long_leases import AGE_S, AGEING
from tests.full_stack.plots import (
    MOVES,
    PLOTS,
    SCALING_ONTO_A_HUNG_DISK,
    SLOW_REVISION,
    SLOW_REVISION_FRAGMENT_BYTES,
)
from tests.full_stack.script import Script, Setting, Step
from tests.full_stack.stage import SUBJECTS, TIME
from tests.full_stack.vocabulary import BLANKS, KEYS, NODES, PROXIES, sentences

SIZES = (1, 1, 2, *(3,) * 11, 5)
SIZES_WITH_LOST_DISKS = (3, 3, 5)
SIZES_WITH_DECLARATIONS = (1, 1, 2, 3, 3, 3)
FEATURES = {
    "users": 0.55,
    "json": 0.5,
    "locks": 0.35,
    "jumps": 0.45,
    "members": 0.25,
    "alarms": 0.2,
    "defragmentation": 0.2,
    "backups": 0.2,
    "health": 0.3,
    "recipes": 0.25,
    "continuous backup": 0.15,
    "priorities": 0.2,
    "lost disks": 0.25,
    "recoveries": 0.25,
    "declared members": 0.15,
    "coordination": 0.25,
    "long leases": 0.05,
    "unrelated": 0.2,
    "moves": 0.4,
    "slow revision": 0.05,
}
"""The share of the seeds that draws each, independently of the others."""
WITHOUT_MOVES = {"recoveries", "backups", "unrelated"}
"""After a recovery, a proxy need not find its cluster beyond its endpoints."""
EVENTS = {
    ADMINISTRATOR: ({"members", "declared members"}, (1, 4)),
    USER_ADMIN: ({"users"}, (0, 5)),
    OPERATOR: ({"alarms", "defragmentation", "backups", "health"}, (2, 4)),
    TIME: ({"jumps"}, (1, 3)),
    UPLOADER: ({"continuous backup"}, (1, 3)),
}
"""The features with which a subject takes steps, and how many it takes."""
SCALES = (1,) * 9 + (3,)
"""Factors for the length, the calls and the faults. Most histories are short, so that there can be many."""
LONG_DURATION = re.compile(r"for [2-9]\.\d s")
"""Only long histories have these."""
LOST_DISK = re.compile("loses its disk|empty disk")
LENGTH_S = (0.5, 1.8)
CLIENTS_USED = (2, 4)
CALLS = (8, 20)
FAULTS_MAX = 4
VICTIMS = (*NODES, *PROXIES, "leader", "leader", "nodes")
EMPHASES = (0.02, 1, 1, 4)
"""Factors for the weight of a sentence."""
CALLS_AROUND_S = (-0.008, -0.004, -0.002, 0.005, 0.05, 0.6)
CALLS_AROUND = 3
"""How many of these delays are drawn for each fault or change. A call begins within each."""
LOAD, LOAD_SHARE, LOAD_LEAD_S = "keeps putting {} for 60 ms", 0.5, 0.01
"""That share of the changes of members, users and time happens under load, which begins so much earlier."""
WATCHER_SHARE = 0.6
"""That share of the histories has a watch from start to end, often by a client that does nothing else."""
CHAINED_SHARE, CHAINED_S = 0.3, 0.1
"""That share of the faults comes within this time after another."""
PLOT_SHARE, PROLOGUE_SHARE = 0.3, 0.4
"""Of the plots the latter share comes before all other steps, which could spoil it."""
CUT_OFF_HOLDER_SHARE = 0.3
"""Of the histories with locks."""
CONTENTION_LEAD_S = 0.08
HUNG_DISK_SHARE = 0.2
"""Of the histories with declared members."""
RECOVERIES = (1, 2, 2, 3)
SHORT_LOG_SHARE, SMALL_BOUND_SHARE = 0.5, 0.15


def features_of(seed: int) -> list[str]:
    random = Random(f"{seed} features")
    drawn = [feature for feature, share in FEATURES.items() if random.random() < share]
    return [feature for feature in drawn if feature != "moves" or WITHOUT_MOVES.isdisjoint(drawn)]


def script_of(seed: int) -> Script:
    random, features = Random(seed), features_of(seed)
    scale = random.choice(SCALES)
    length_s = scale * random.uniform(*LENGTH_S)
    steps, faults = _single_steps(random, features, scale, length_s)
    steps = _with_plots(steps, random, features, faults, length_s)
    steps = _compatible(steps)
    if scale == 1:
        steps = [step._replace(words=LONG_DURATION.sub("for 0.7 s", step.words)) for step in steps]
    if "long leases" in features:
        steps = [*Script.parse(AGEING).steps, *_later(steps, AGE_S - 0.1)]
    switches = tuple(Setting(name, 1) for name in ("users", "priorities", "moves") if name in features)
    if "slow revision" in features and "long leases" not in features:
        prologue = _plot(random, (SLOW_REVISION,))
        steps = prologue + _later(steps, prologue[-1].at)
        switches += (Setting("fragment_bytes", SLOW_REVISION_FRAGMENT_BYTES),)
    # A declaration is not applied while another cluster answers in the place of a member.
    if "unrelated" in features and "declared members" not in features:
        switches += (Setting("unrelated", 1),)
    if "recoveries" in features:
        switches += (Setting("recoveries", random.choice(RECOVERIES)),)
    return Script(seed, _settings(random, features) + switches, tuple(sorted(steps)))


def _single_steps(
    random: Random, features: list[str], scale: int, length_s: float
) -> tuple[list[Step], list[float]]:
    """Return calls, changes and faults, and the times of the faults."""
    times = {
        subject: [random.uniform(0, length_s) for _ in range(random.randint(*counts))]
        for subject, (wanted, counts) in EVENTS.items()
        if not wanted.isdisjoint(features)
    }
    changes = [at for subject, its_times in times.items() if subject != OPERATOR for at in its_times]
    faults: list[float] = []
    for _ in range(random.randint(scale, scale * FAULTS_MAX)):
        if faults + changes and random.random() < CHAINED_SHARE:
            faults.append(random.choice(faults + changes) + random.uniform(0, CHAINED_S))
        else:
            faults.append(random.uniform(0, length_s))
    calls = [random.triangular(0, length_s, 0) for _ in range(scale * random.randint(*CALLS))]
    around = [
        (at, most_s) for at in faults + changes for most_s in random.sample(CALLS_AROUND_S, CALLS_AROUND)
    ]
    calls += [abs(at + random.uniform(0, most_s)) for at, most_s in around]
    possible_clients = GRPC_CLIENTS + JSON_CLIENTS * ("json" in features)
    clients = random.sample(possible_clients, random.randint(*CLIENTS_USED))
    steps = _steps(random, features, clients, calls) + _steps(random, features, list(VICTIMS), faults)
    steps += [
        Step(round(max(0, at - LOAD_LEAD_S), 3), random.choice(clients), LOAD.format(random.choice(KEYS)))
        for at in changes
        if random.random() < LOAD_SHARE
    ]
    if random.random() < WATCHER_SHARE:
        steps.append(Step(0.0, random.choice(possible_clients), "watches a..z"))
    for subject, its_times in times.items():
        steps += _steps(random, features, [subject], its_times)
    return steps, faults


def _with_plots(
    steps: list[Step], random: Random, features: list[str], faults: list[float], length_s: float
) -> list[Step]:
    """Add sequences that chance alone would hardly draw."""
    if random.random() < PLOT_SHARE:
        plot = _plot(random)
        if random.random() < PROLOGUE_SHARE:
            steps = plot + _later(steps, plot[-1].at)
        else:
            steps += _later(plot, random.uniform(0, length_s / 2))
    if "locks" in features and random.random() < CUT_OFF_HOLDER_SHARE:
        steps += _later(_plot(random, (beliefs.CUT_OFF_HOLDER,)), random.uniform(0, length_s / 2))
    if "coordination" in features:  # its first calls are in flight when a fault strikes
        steps += _later(
            _plot(random, (CONTENTION,)), max(0, random.choice(faults) - random.uniform(0, CONTENTION_LEAD_S))
        )
    if "declared members" in features and random.random() < HUNG_DISK_SHARE:
        steps = _plot(random, (SCALING_ONTO_A_HUNG_DISK,)) + _later(steps, 1.2)
    if "moves" in features:
        steps += _later(_plot(random, MOVES), random.uniform(0, length_s / 2))
    return steps


def _compatible(steps: list[Step]) -> list[Step]:
    """Drop the steps that conflict with the administrator's changes of members."""
    changes = [step for step in steps if step.who == ADMINISTRATOR and not step.words.startswith("lets")]
    manual = [step for step in changes if not step.words.startswith("declares")]
    if len(manual) < len(changes):
        steps = [step for step in steps if step not in manual]
    # An administrator could remove the members that a lost disk has left as the majority.
    return [step for step in steps if not (changes and LOST_DISK.search(step.words))]


def _steps(random: Random, features: list[str], names: list[str], times: list[float]) -> list[Step]:
    known = [it for it in sentences(SUBJECTS.get(names[0], Faults)) if it.feature in ("", *features)]
    chosen = random.choices(known, [it.weight * random.choice(EMPHASES) for it in known], k=len(times))
    return [
        Step(round(at, 3), random.choice(names), sentence.draw(random))
        for at, sentence in zip(times, chosen, strict=True)
    ]


def _plot(random: Random, plots: tuple[str, ...] = PLOTS) -> list[Step]:
    choices = (
        BLANKS
        | beliefs.CHOICES
        | {
            "writer": GRPC_CLIENTS,
            "proxied": [name for name in GRPC_CLIENTS if name.endswith("p1")],
        }
    )
    text = random.choice(plots).format_map({name: random.choice(values) for name, values in choices.items()})
    return list(Script.parse(text).steps)


def _later(steps: list[Step], seconds: float) -> list[Step]:
    return [step._replace(at=round(step.at + seconds, 3)) for step in steps]


def _settings(random: Random, features: list[str]) -> tuple[Setting, ...]:
    sizes = SIZES_WITH_DECLARATIONS if "declared members" in features else SIZES
    sizes = SIZES_WITH_LOST_DISKS if "lost disks" in features else sizes
    choices = {"nodes": sizes, "proxies": (1, 1, 2), "busy_ms": (0, 0, 3, 8)} | (
        bounds.SHORT_LOG if random.random() < SHORT_LOG_SHARE else {}
    )
    choices |= {name: values for name, values in bounds.OTHERS.items() if random.random() < SMALL_BOUND_SHARE}
    return tuple(Setting(name, random.choice(values)) for name, values in choices.items())
