"""Which machines need the software, can take it, and can compile it."""

from collections.abc import Iterator, Mapping
from typing import Final

from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.preflight import unfitness
from clientctl.tools.machines.observe.software import Choice, Offer
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.members.survey import Problem

COMPILER_MEMORY_MIB: Final = 1000
"""mypyc peaks at 841 MiB."""
COMPILER_DISK_MIB: Final = 1500


def lacks_software(name: str, facts: Mapping[str, Facts], choice: Choice, offer: Offer) -> bool:
    own = facts[name]
    if not own["is_installed"] or not choice.upgrades or offer.software is None:
        return not own["is_installed"]
    if own["source"] != offer.software.digest:
        return True
    is_final = own["is_compiled"] or choice.is_pure or offer.software.is_package
    return not is_final and any(
        platform_of(found) == platform_of(own) and can_compile(found) for found in facts.values()
    )


def obstacles(machine: Machine, facts: Facts, offer: Offer) -> Iterator[Problem]:
    """Yield why a machine cannot get the software."""
    if offer.software is None:
        yield Problem(machine.name, "raftd is not installed there", offer.obstacle)
        return
    is_package = offer.software.is_package
    yield from unfitness(machine, facts, needs_python=not is_package)
    if facts["is_packaged"] and not is_package:
        yield Problem(machine.name, "it has the Debian package", "give --software FILE.deb")
    if is_package and facts["system"].startswith("amzn"):
        yield Problem(machine.name, "it takes no Debian package", "install a checkout")


def platform_of(facts: Facts) -> str:
    return f"{facts['system']} {facts['processor']}"


def can_compile(facts: Facts) -> bool:
    return facts["available_mib"] >= COMPILER_MEMORY_MIB and facts["disk_mib"] >= COMPILER_DISK_MIB
