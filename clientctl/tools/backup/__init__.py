"""Continuous backup to a directory or a bucket, and point-in-time restore.

docs/guides/backup.md is the operator's view, and clientctl/FORMATS.md has the formats. `raftd.backup` has the
node's code for snapshot files.

THE OBJECTS

A backup is a set of immutable objects. Each name says what the object holds, so a listing is enough to plan a
restore or a deletion. Each lineage of the cluster has a folder, its *timeline*, with three kinds of objects:

    snapshot   the whole database at one revision, in etcd's format
    segment    the changes between two revisions, and the leases at their end
    check      the result, verified or failed, of comparing a replay from one snapshot with the cluster

A restore replays a *chain*: a snapshot, and the segments that lead from it to the wanted revision. The *tip*
is the newest object of the newest chain. A snapshot is *sound* unless one of its checks has failed and no
check of a later revision has passed.

Each uploader also keeps a *mark*: an empty object that says which timeline it is writing, how far it has got,
and whether it is still running. Uploaders need no other coordination, because a replay skips overlaps.

THE UPLOADER'S TASKS

    attach        `Attachment` finds the cluster's timeline: at the start, and whenever a recording ends
      record      `Recorder` watches all keys, stores segments, and audits the chain and other uploaders
      maintain    `Maintenance` takes snapshots, and verifies the chain
    expire        applies the retention after each verification, and while the storage fails
    limit         `SizeLimit` applies the size limit, and warns of a lack of space
    renew         `MarkWriter` renews the mark, and retires the marks of dead uploaders
    report        tells the servers what `Status` has collected, for `doctor`

A cluster id does not identify a history. A timeline with the cluster's id may also belong to a *clone*, which
runs from a copy of the data directories, or to an etcd cluster before it was restored. So the attachment
compares a replay with the cluster's HashKV. If compaction or damage prevents that, the lineage or an earlier
attachment decides; without these, the timeline is *in doubt*. `choose` then applies the first row that
matches:

    evidence                                               choice
    own timeline, proven up to its tip                     Continue, unless changes were missed or foreign
    own timeline                                           Resnapshot: a new snapshot in that timeline
    a clone's timeline, at a start without --new-timeline  Refuse
    otherwise                                              Begin a new timeline

To start a timeline alongside existing ones, the cluster must be *related* to one of them, that is, have an
ancestor in common with it. This is not required if a timeline is in doubt, or with --new-timeline. If two
uploaders of one cluster each begin a timeline, these are *duplicates*, and both uploaders move to the later
one.

WHO MAY DELETE WHAT

    retention.py    what has expired, in the uploader's own timeline
    size_limit.py   above the limit: the oldest restore points of that timeline and of its predecessors
    mark_writer.py  marks that a newer one supersedes
    repository.py   an object that it has just uploaded and reads back damaged

The first two keep `Timeline.last_verified` and everything after it, and let only a sound snapshot take the
place of older objects. Low free space and size estimates only cause warnings, never a deletion.

THE FILES, IN READING ORDER

    objects.py, catalog.py           names and records; what a listing says can be restored
    storage/, repository.py          directories and buckets; compression and checksums
    choice.py, moments.py, times.py  which timeline and which revision a restore means
    replay.py, snapshot_file.py      rebuilding a database, in the temporary directories of scratch.py
    verification.py, lineage.py      comparing a backup with its checks, and with a running cluster
    retention.py, size_limit.py      what to delete; volume.py measures a directory, and records its limit
    uploader/                        the tasks above, from `__init__.py` on
    undelete.py                      single keys, for `clientctl undelete --from`
    service_check.py                 the check of backup.env before the service starts
"""
