"""Fills a `JobIndex` from the cluster, one page at a time.

A queue has two *lanes* of jobs, ready and delayed. A lane's *frontier* is the position up to which the index
has read it. Every read is at the index's own revision, so the events of its watch apply to whatever has been
read. If that revision is compacted, the read fails, and the caller starts over with a new index.
"""

from clientctl import config
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.queue.index import JobIndex, Lane
from clientctl.recipes.queue.keys import JobKeys
from clientctl.recipes.queue.positions import DELAYED_END, first_position
from clientctl.requests import prefix_end, range_request


async def load(client: RecipeClient, keys: JobKeys, index: JobIndex, lease: Lease) -> int:
    """Read the claims into a new index, but no jobs yet. Return the id of the cluster."""
    async for page in client.execute_range_pages(range_request(keys.claims, prefix=True)):
        index.revision = index.revision or page.header.revision
        index.add_all(page.kvs)
    beyond_the_lanes = range_request(
        keys.jobs + DELAYED_END, prefix_end(keys.jobs), limit=1, keys_only=True, revision=index.revision
    )
    reply = await client.execute_range(beyond_the_lanes)
    lease.confirm(reply.header)
    index.add_all(reply.kvs)
    return reply.header.cluster_id


async def read_page(client: RecipeClient, keys: JobKeys, index: JobIndex, lane: Lane, end: bytes) -> None:
    """Move a lane's frontier by one page, at most to `end`. The index must follow no events meanwhile."""
    start = lane.frontier
    size = min(lane.page_size, config.JOBS_PER_PAGE)
    page_end = None
    jobs = await client.execute_range(
        range_request(keys.jobs + start, keys.jobs + end, limit=size, keys_only=True, revision=index.revision)
    )
    if jobs.more:
        first, last = jobs.kvs[0], jobs.kvs[-1]
        end = last.key.removeprefix(keys.jobs) + b"\0"
        # etcd counts all keys of a range even if it returns few, so the next request's range should end soon
        # after the page that it needs. Allow four times the revisions that this page has spanned.
        page_end = first_position(last.create_revision + 4 * (last.create_revision - first.create_revision))
    request = range_request(keys.attempts + start, keys.attempts + end, revision=index.revision)
    records = [record async for page in client.execute_range_pages(request) for record in page.kvs]
    lane.frontier = end
    lane.page_end = page_end if page_end and page_end > end else None
    lane.page_size = 2 * size if jobs.more else size
    index.add_all([*jobs.kvs, *records])
