"""What becomes of a node that is no longer a member."""

from raftd.store.files.directory import LOG_FILE
from tests.support.waiting import until

JOINING = "joining the cluster"


def lose_log(member):
    (member.configuration.directory / LOG_FILE).unlink()


async def is_refused_with_its_data(members, member):
    member.may_be_refused = True
    members.start(member)
    await until(lambda: member.ended.is_set() or (member.configuration.directory / "FORMER-MEMBER").exists())
    return member.refusal is not None and (member.configuration.directory / "data.mdb").exists()
