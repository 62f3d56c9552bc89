"""Every bound of the benchmarks, in one place. Times in seconds, sizes in bytes.

The bounds of the launcher of local clusters are in its own module.
"""

from typing import Final

CLIENTS_MAX: Final = 100_000
PROCESSES_MAX: Final = 256
CONNECTIONS_MAX: Final = 10_000
GRPCIO_THREADS_MAX: Final = 1_000
"""Calls in flight on one connection of `--protocol grpcio`; further clients wait for a thread."""
KEY_SPACE_MAX: Final = 100_000_000
VALUE_BYTES_MAX: Final = 1 << 20
SECONDS_MAX: Final = 86_400.0
RATE_MAX: Final = 1_000_000.0

OPERATIONS_MAX: Final = 50_000_000
"""A run that reaches so many operations in one process ends there and says so: each keeps 25 bytes of exact
samples."""

OPERATION_TIMEOUT_S: Final = 5.0
"""Time for one operation, unless `--timeout` says otherwise."""

ERROR_PAUSE_S: Final = 0.01
"""A client in a closed loop waits so long after a failure: a dead server answers too fast."""

ERROR_TEXTS_MAX: Final = 50
"""Error texts that are counted separately; others are counted as OTHER_ERRORS."""
OTHER_ERRORS: Final = "(other errors)"

PROBE_TIMEOUT_S: Final = 5.0
"""Time to find out if anybody serves, before a run."""

START_DELAY_S: Final = 0.1
"""Time between the order to start and the first operation, so that all processes begin at the same moment."""

READY_TIMEOUT_S: Final = 60.0
"""Time for all generator processes to start and connect."""

WORKER_GRACE_S: Final = 60.0
"""Time for a generator process to hand over its samples, at most OPERATIONS_MAX, after its last operation
must have ended."""

PROGRESS_INTERVAL_S: Final = 0.5
PLAIN_PROGRESS_INTERVAL_S: Final = 5.0
"""A line on a terminal is redrawn this often; lines in a file are appended less often."""

GUESS_WEIGHT_S: Final = 10.0
"""So much experience counts as much as the guess of how long a benchmark takes."""

GENERATOR_BUSY_SHARE: Final = 0.85
"""A generator process that ran, or waited for a core, for more than this share of the time was as fast as it
can be: Python cannot use two cores, and above this share it measures its own queue."""

FILL_BATCH_KEYS: Final = 100
FILL_BATCH_BYTES: Final = 512 << 10
"""Size of one of the transactions that write the keys which `get` and `mixed` then read."""
FILL_WRITERS: Final = 8
"""Such transactions under way at once."""

DISK_WRITES: Final = 200
DISK_SECONDS_MAX: Final = 2.0
"""A measurement of a disk ends with whichever comes first."""
DISK_WRITE_BYTES: Final = 2300
"""Size of a write in etcd's advice on disks: about one small log entry with its record."""

FAILOVER_RATE: Final = 200.0
"""Writes per second while a leader fails: one every 5 ms shows an outage with that precision."""
FAILOVER_KEYS: Final = 16
"""The writes of one trial go over so many keys, so that each key has a history worth checking."""
FAILOVER_VALUE_BYTES: Final = 256
FAILOVER_OUTSTANDING_MAX: Final = 2000
"""Writes that wait for an answer; writes that fall due beyond them are counted as unsent."""
FAILOVER_LEAD_S: Final = 0.5
"""Time of undisturbed writes before the fault."""
FAILOVER_TRAIL_S: Final = 0.3
"""Time of writes after the recovery, before the fault is healed."""
FAILOVER_SUCCESSES: Final = 20
"""The cluster serves again once so many writes that were sent after the fault are done."""
FAILOVER_TRIAL_S: Final = 30.0
"""A trial in which the cluster does not serve again by then has failed."""
FAILOVER_STEADY_S: Final = 60.0
"""Time for all nodes to be there again, and up to date, before the next trial."""
FAILOVER_ENTRIES_BEHIND: Final = 50
"""A node that lags less counts as up to date, while writes go on."""
FAILOVER_POLL_S: Final = 0.02
HISTORY_READERS: Final = 8
TRIALS_MAX: Final = 10_000

CLUSTER_START_S: Final = 60.0
CLUSTER_STOP_S: Final = 10.0
STATUS_TIMEOUT_S: Final = 1.0

COMPARE_KEY_SPACE: Final = 10_000
COMPARE_VALUE_BYTES: Final = 256
COMPARE_CONNECTIONS_MAX: Final = 8
"""Connections of one generator to an etcd, or to us as a stock client: many for a server, few for Python."""
COMPARE_PAUSE_S: Final = 0.2
"""Pause between two runs, so that neither pays for work that the other has left."""
COMPARE_IDLE_S: Final = 3.0
"""Time for which both clusters are watched while they do nothing."""
COMPARE_OPEN_CLIENTS: Final = 1000
"""Clients of an open loop: so many operations may wait before one is late for want of a client."""
COMPARE_RUN_EXTRA_S: Final = 1.5
COMPARE_TRIAL_S: Final = 4.0
"""About the time for the processes of a run to start and end, or for one trial of failover; only used to
estimate the remaining time."""
GROWTH_VALUE_BYTES: Final = 256
GROWTH_TIMEOUT_S: Final = 30.0
"""Time for one operation: those that write a million keys must not be given up."""
GROWTH_FILL_PER_S: Final = 20_000.0
GROWTH_RESTART_S: Final = 3.0
"""Only used to estimate the remaining time."""
RANGES_VALUE_BYTES: Final = 100
RANGES_TIMEOUT_S: Final = 120.0
"""Time for one operation on all keys, unless `--timeout` says otherwise: a slow one is to be measured."""
RANGES_PUTS_BEFORE: Final = 200
"""A client puts so often before a node catches up, for comparison."""
RANGES_PAGE_KEYS: Final = 1000
RANGES_LOAD_PUTS: Final = 100
RANGES_LOAD_BYTES: Final = 1 << 20
"""Puts, and bytes of values, in one of the transactions that load a database. etcd takes 128 and 1.5 MiB."""
RANGES_LOAD_ATTEMPTS: Final = 20
RANGES_LOAD_PAUSE_S: Final = 0.2
"""So often, and with such pauses, a write is sent that the server cannot take at the moment."""
RANGES_AFTER_DELETION_S: Final = 5.0
"""Other clients are watched for so long after a deletion: a server may have left some of the work."""
RANGES_CHECKED_BYTES: Final = 256 << 20
"""A larger reply is not parsed: its messages would take several times as much memory."""
RANGES_QUOTA: Final = 64 << 30
"""Bytes that the data may have; 10 million keys need more than the 2 GiB that are etcd's default."""
RANGES_KEYS_PER_S: Final = 15_000.0
RANGES_READ_KEYS_PER_S: Final = 500_000.0
"""Only used to estimate the remaining time: keys that are loaded, and read in one round, by one cluster."""
PEER_LOAD_GRACE_S: Final = 60.0
"""Beyond the time it was told, for a load generator that is not ours."""
PEER_LOAD_HELP_S: Final = 5.0
PEER_LOAD_TOTAL_MIN: Final = 100

# What `bench kubernetes` simulates.
KUBERNETES_RENEWAL_S: Final = 10.0
"""Each node renews its lease this often."""
KUBERNETES_LEASE_BYTES: Final = 350
KUBERNETES_POD_BYTES: Final = 2000
KUBERNETES_CONNECTIONS: Final = 16
KUBERNETES_WRITERS: Final = 64
"""Objects that are written at once before the run."""
KUBERNETES_PAGE_PAUSE_S: Final = 0.05
"""Between two pages of a list."""
KUBERNETES_LAST_EVENTS_S: Final = 1.0
"""The watchers wait so long for the events of the last changes."""
