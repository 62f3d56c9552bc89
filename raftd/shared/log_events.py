"""The log events that `bench` reads. It only reads the logs of daemons from its own release."""

from typing import Final

ROLE_CHANGED: Final = "role changed"
LEADER_CHANGED: Final = "leader changed"
MEMBER_REMOVED: Final = "this member was removed from its cluster"
