"""The keys of the metadata that proxies and the library send to nodes."""

from typing import Final

MIN_REVISION: Final = "raftd-min-revision"
"""Metadata key on a proxy's serializable read: the node responds only once it has reached this revision."""
SMALL_REPLIES: Final = "raftd-small-replies"
"""Metadata key on a session stream, set to "true" by proxies. Reads with large replies are rejected on that
stream, where they would block other replies, and are retried as unary calls."""
RELAY_COMMANDS: Final = "raftd-relay"
"""Metadata key on a session stream, set to "true" by a caller that cannot reach the leader, or has only one
write. A follower then passes the commands on, instead of replying `not_leader`."""
PROXY_METADATA: Final = "raftd-proxy"
"""Metadata key on a proxy's calls to nodes, set to "true". It tells the node that the calls are made for many
clients, which the proxy has already scheduled. A proxy's certificate has the same effect. On
LeaderTable.Watch, the value is the proxy's random process id instead, to detect forwarding loops."""
CLIENT_API_VERSION: Final = "client-api-version"
"""Metadata key that etcd's Go client sets on each call, with a value such as "3.5". A proxy sets it when it
fetches the history for such a client's new watch."""
TAKES_PENDING: Final = "raftd-pending"
"""Metadata key on a proxy's keepalive stream. If a renewal has to wait for a commit, the node reports it as
pending instead of holding back the reply."""
USER_AGENT: Final = "raftd-python"
"""The value of `user-agent` on calls made by our transport. A proxy only moves clients whose user agent it
recognizes."""
HAS_OTHER_ENDPOINTS: Final = "raftd-other-endpoints"
"""Metadata key that the library sets to "true" on a call that it can retry at another endpoint. A member that
is out of rotation then refuses the call, instead of holding it until the member has caught up. The value is
"false" if the other endpoints cannot serve the call."""
