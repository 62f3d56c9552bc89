"""Which machines need the software, and can take it."""

from collections.abc import Iterator, Mapping

from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.preflight import unfitness
from clientctl.tools.machines.observe.software import Choice, Kind, Offer
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.members.survey import Problem


def lacks_software(facts: Facts, choice: Choice, offer: Offer) -> bool:
    if not facts["is_installed"] or not choice.upgrades or offer.software is None:
        return not facts["is_installed"]
    compiles = offer.software.label.kind is Kind.CHECKOUT and not choice.is_pure
    return facts["source"] != offer.software.digest or (compiles and not facts["is_compiled"])


def ignored_choice(facts: Mapping[str, Facts], choice: Choice, offer: Offer) -> str:
    """Say why the software that the operator has named would be installed nowhere, if that matters."""
    if choice.upgrades or offer.software is None or not all(own["is_installed"] for own in facts.values()):
        return ""
    others = sorted(name for name, own in facts.items() if own["source"] != offer.software.digest)
    return (
        f"the release on {', '.join(others)} is not {offer.title}; add --upgrade to install that, also if it "
        "is older, or leave --software out"
        if others
        else ""
    )


def obstacles(machine: Machine, facts: Facts, offer: Offer) -> Iterator[Problem]:
    """Yield why a machine cannot get the software."""
    if offer.software is None:
        yield Problem(machine.name, "raftd is not installed there", offer.obstacle)
        return
    kind, _, processor = offer.software.label
    yield from unfitness(machine, facts)
    if processor not in ("", facts["processor"]):
        problem = f"its processor is {facts['processor']}, and {offer.title} is for {processor}"
        yield Problem(machine.name, problem, "give --software a checkout, or the file for that processor")
    if facts["is_packaged"] and kind is not Kind.PACKAGE:
        yield Problem(machine.name, "it has the Debian package", "give --software FILE.deb")
    if kind is Kind.PACKAGE and facts["system"].startswith("amzn"):
        yield Problem(machine.name, "it takes no Debian package", "install a checkout or an archive")
