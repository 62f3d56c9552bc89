"""Changes valid bytes at random: the same source of randomness gives the same damage."""

from collections.abc import Sequence
from random import Random

CHANGES_MAX = 4
"""More leave little that looks valid."""
RUN_BYTES_MAX = 40
REPETITIONS = (1, 2, 50, 2000)
BOUNDARIES = (
    b"\0",
    b"\x7f",
    b"\x80",
    b"\xff",
    b"\xff\xff\xff\xff",
    b"\xff" * 9 + b"\x01",
    b"\xdd\xff\xff\xff\xff",
)
"""Numbers at their limits, alone and as lengths of protobuf and msgpack."""


def damaged(random: Random, samples: Sequence[bytes]) -> bytes:
    """Return one of the samples with up to CHANGES_MAX changes."""
    data = bytearray(random.choice(samples))
    for _ in range(random.choice((1, 1, 2, CHANGES_MAX))):
        _change(random, data, samples)
    return bytes(data)


def _change(random: Random, data: bytearray, samples: Sequence[bytes]) -> None:
    start = random.randrange(len(data) + 1)
    end = min(len(data), start + random.randint(1, RUN_BYTES_MAX))
    match random.randrange(7):
        case 0 if start < len(data):
            data[start] ^= 1 << random.randrange(8)
        case 1:
            del data[start:]
        case 2:
            del data[start:end]
        case 3:
            data[start:start] = data[start:end] * random.choice(REPETITIONS)
        case 4:
            data[start:end] = random.randbytes(end - start)
        case 5:
            boundary = random.choice(BOUNDARIES)
            data[start : start + len(boundary)] = boundary
        case _:
            other = random.choice(samples)
            data[start:] = other[random.randrange(len(other) + 1) :]
