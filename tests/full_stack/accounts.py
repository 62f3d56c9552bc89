"""What a client knows about its user. It learns each new password as soon as the change is requested."""

import random

from clientctl.errors import KeyValueError
from raftd.shared import errors
from tests.full_stack.cluster import Cluster
from tests.harness.histories.access import Need, permits
from tests.harness.histories.records import Credentials

ROOT_PASSWORD = "secret"
SIGN_IN_S = 3.0


class Account:
    def __init__(self, cluster: Cluster, user: str) -> None:
        self.user = user if cluster.has_users else ""
        self.story = cluster.story
        self.was_rejected = False
        """True if the last sign-in failed for its password."""
        self.sign_in_s = SIGN_IN_S
        """How long a sign-in can be in flight."""
        self._facts = cluster.history.facts

    def password(self, which: str = "current") -> str:
        """Return the "first", "empty" or "current" password. After a rejection the latter is a guess among
        those that may be valid: a change can fail, or take effect late."""
        begun = -float("inf") if which == "first" else self.story.now
        known = list(filter(None, self._facts.possible(("password", self.user), begun, self.story.now)))
        if which == "empty" or not known:
            return ""
        return known[0] if which == "first" else random.choice(known) if self.was_rejected else known[-1]

    def explains(self, error: KeyValueError, needs: list[Need], since: float) -> bool:
        """True if the user's permissions can be why a stream that began at `since` has ended."""
        is_early = self.user and error.text == errors.USER_EMPTY.text  # a node has yet to apply AuthEnable
        # A sign-in with the old password may have been in flight since before the stream began.
        passwords = self._facts.possible(("password", self.user), since - self.sign_in_s, self.story.now)
        is_outdated = error.text == errors.AUTH_FAILED.text and len(set(passwords)) > 1
        return is_early or is_outdated or not self.surely_may(needs, since)

    def surely_may(self, needs: list[Need], since: float) -> bool:
        """True if the user has had these permissions and one password since a time."""
        now = self.story.now
        credentials = Credentials(self.user, self.password())
        return not self.user or permits(self._facts, all, credentials, needs, since, now)
