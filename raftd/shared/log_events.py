"""The lines of the daemons' logs that `bench` reads. It starts daemons of its own release."""

from typing import Final

ROLE_CHANGED: Final = "role changed"
LEADER_CHANGED: Final = "leader changed"
MEMBER_REMOVED: Final = "this member was removed from its cluster"
