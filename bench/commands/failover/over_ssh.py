"""`failover --dir`: fails the leader of an installed cluster over SSH."""

from typing import cast

from bench import config
from bench.commands.failover.outcome import Options, Outcome
from bench.live.options import flags_on_command_line, forwarded_flags, refuse_if_typed, selected_signal_faults
from bench.live.over_ssh import Order, run_over_ssh
from bench.model.failover import FailoverDocument
from bench.server_options import SERVER_PARAMETERS


def over_ssh(flags: Options) -> Outcome:
    """Observe from the client machine of an installed cluster, and cause the faults from here."""
    assert flags["setup_directory"] is not None
    refuse_if_typed("cannot be used with --dir, which uses the client machine's settings", *SERVER_PARAMETERS)
    if flags["observe"]:
        refuse_if_typed("cannot be used with --observe, which causes no faults; choose one of them", "wanted")
    faults = selected_signal_faults(flags["wanted"] if flags_on_command_line("wanted") else None)
    forwarded = forwarded_flags(flags, "protocol", "rate", "timeout_s", *([] if faults else ["trials"]))
    trials = flags["trials"] or config.OVER_SSH_TRIALS
    order = Order(
        flags["setup_directory"], ["failover", *forwarded], flags["prefix"], faults, trials, flags["yes"]
    )
    document = cast(FailoverDocument, run_over_ssh(order))
    return Outcome(document, "not all trials have finished" if document["interrupted"] else None)
