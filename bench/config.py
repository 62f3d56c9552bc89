"""The limits and constants of the benchmarks. Times are in seconds, sizes in bytes."""

from typing import Final

LOOPBACK: Final = ("127.", "localhost:", "[::1]:")
"""How the addresses of servers on this machine begin."""

CLIENTS_MAX: Final = 100_000
OPEN_LOOP_CLIENTS_MAX: Final = 10_000
"""The most operations that a fixed rate keeps in flight, unless --clients says otherwise."""
DELAYED_SHARE_MAX: Final = 0.01
"""A fixed rate counts as offered if at most this fraction of the operations was sent late or never."""
KEPT_SHARE: Final = 0.95
"""An open loop counts as keeping its rate if at least this fraction of it was answered."""
PROCESSES_MAX: Final = 256
CONNECTIONS_MAX: Final = 10_000
GRPCIO_THREADS_MAX: Final = 1_000
"""Calls in flight on one connection of `--protocol grpcio`; further clients wait for a thread."""
KEY_SPACE_MAX: Final = 100_000_000
VALUE_BYTES_MAX: Final = 1 << 20
SECONDS_MAX: Final = 86_400.0
RATE_MAX: Final = 1_000_000.0

OPERATIONS_MAX: Final = 50_000_000
"""A run stops early, and says so, at this many operations per process: each takes 26 bytes of samples."""

OPERATION_TIMEOUT_S: Final = 5.0
"""The default timeout of one operation (`--timeout`)."""

ERROR_PAUSE_S: Final = 0.01
"""How long a closed-loop client waits after a failure, so that it does not spin on a dead server."""

ERROR_TEXTS_MAX: Final = 50
"""The most distinct error texts that are counted separately; the rest count as OTHER_ERRORS."""
OTHER_ERRORS: Final = "(other errors)"

HEAD_START_S: Final = 0.6
"""An endpoint gets no load if it is silent for this long while another one answers. This is longer than in
the library, because a benchmark must also load distant members. It must leave enough of the one-second
connection timeout to reach another endpoint, or else every connection would wait for a dead one."""

PROBE_TIMEOUT_S: Final = 5.0
"""Timeout of the check that a server is reachable, before a run."""

START_DELAY_S: Final = 0.1
"""The delay between the start command and the first operation, so that all processes start simultaneously."""

READY_TIMEOUT_S: Final = 60.0
"""Timeout for all generator processes to start and connect."""

WORKER_GRACE_S: Final = 60.0
"""How long a generator process may take to deliver its samples (up to OPERATIONS_MAX) after its last
operation's deadline."""

PROGRESS_INTERVAL_S: Final = 0.5
PLAIN_PROGRESS_INTERVAL_S: Final = 5.0
"""On a terminal, the progress line is redrawn every `PROGRESS_INTERVAL_S`. In a file, a line is appended at
this longer interval."""

ESTIMATE_WEIGHT_S: Final = 10.0
"""In the estimate of the remaining time, the planned pace weighs as much as this many seconds of measured
pace."""

GENERATOR_BUSY_SHARE: Final = 0.85
"""A generator process that was running or runnable for more than this fraction of the time is saturated.
Python cannot use a second core, so beyond this it measures its own queueing."""

FILL_BATCH_KEYS: Final = 100
FILL_BATCH_BYTES: Final = 512 << 10
"""The size of each transaction that preloads the keys for `get` and `mixed`."""
FILL_WRITERS: Final = 8
"""How many of these transactions are in flight at once."""

DISK_WRITES: Final = 200
DISK_SECONDS_MAX: Final = 2.0
"""A disk measurement ends at whichever limit it reaches first."""
DISK_WRITE_BYTES: Final = 2300
"""The write size from etcd's disk benchmarking advice: about one small log entry with its record."""

FAILOVER_RATE: Final = 200.0
"""Writes per second during a failover. One every 5 ms measures an outage to that precision."""
FAILOVER_KEYS: Final = 16
"""A trial spreads its writes over this many keys, so that each key has a history worth checking."""
FAILOVER_VALUE_BYTES: Final = 256
FAILOVER_OUTSTANDING_MAX: Final = 2000
"""The most writes in flight. Writes that fall due beyond this are counted as unsent."""
FAILOVER_LEAD_S: Final = 0.5
"""How long to write undisturbed before the fault."""
FAILOVER_TRAIL_S: Final = 0.3
"""How long to keep writing after recovery, before the fault is healed."""
FAILOVER_SUCCESSES: Final = 20
"""The cluster counts as recovered once this many writes sent after the fault have succeeded."""
FAILOVER_TRIAL_S: Final = 30.0
"""A trial fails if the cluster has not recovered within this time."""
FAILOVER_STEADY_S: Final = 60.0
"""Timeout for all nodes to rejoin and catch up before the next trial."""
FAILOVER_ENTRIES_BEHIND: Final = 50
"""A node that lags by at most this many entries counts as caught up, since writes may be continuing."""
FAILOVER_LOCAL_TRIALS: Final = 30
FAILOVER_VOTERS_MIN: Final = 3
FAILOVER_POLL_S: Final = 0.02
HISTORY_READERS: Final = 8
TRIALS_MAX: Final = 10_000

OBSERVATION_WAIT_S: Final = 600.0
"""How long a person may take to fail the leader of a running cluster, or to bring it back."""
OBSERVATION_POLL_S: Final = 0.5
OVER_SSH_TRIALS: Final = 3
OVER_SSH_S: Final = 3600.0
"""Timeout of a run on another machine, not counting its trials."""

PREFIX_BYTES_MAX: Final = 80
"""Keys stay below 128 bytes, whose length the generator encodes in one byte."""
CLEANUP_S: Final = 30.0
CLEANUP_PAUSE_S: Final = 0.2
ENDING_S: Final = CLEANUP_S + 10
"""For this long after a signal, further signals do not kill the run, because `timeout` and a lost terminal
each send two."""
TURNS_MIN: Final = 10
"""A closed loop's rate gets a caveat if each client had time for fewer operations than this."""
SPACE_SHARE: Final = 0.5
"""A run writes at most this fraction of the space that the fullest member has left."""
SPACE_PER_BYTE: Final = 2
SPACE_PER_PUT_BYTES: Final = 200
"""A put is assumed to take `SPACE_PER_BYTE` times its size, plus this much. That allows for half-filled pages
and the indexes."""
ETCD_QUOTA_BYTES: Final = 2 << 30
"""etcd's default. Only its newest releases report their quota."""
UNKNOWN_HEADROOM_BYTES: Final = 256 << 20
"""The free space that is assumed if the servers do not report their size to this user."""

MEASURE_STEP_S: Final = 2.0
MEASURE_WARMUP_S: Final = 0.5
MEASURE_STEP_EXTRA_S: Final = 0.7
"""Roughly how long a step's processes take to start and end. Only used to estimate the remaining time."""
MEASURE_STEP_SPACE_SHARE: Final = 1 / 16
"""The share of a run's space that one step may fill. The longer runs get what the steps leave."""
MEASURE_P99_MS: Final = 50.0
MEASURE_LOCAL_TRIALS: Final = 5
MEASURE_LIGHT_S: Final = 4.0
MEASURE_LIGHT_RATE: Final = 100.0
MEASURE_LONG_S: Final = 22.0
"""The run that measures the throughput. It includes two flushes, which a node defers for up to 10 s each."""
MEASURE_SCHEDULED_S: Final = 11.0
"""The runs at half of the throughput and at --min-rate, which include one flush."""
MEASURE_CLIENTS: Final = (1, 8, 64, 256, 1024)
MEASURE_KEYS: Final = 1000
MEASURE_CLIENTS_PER_PROCESS: Final = 32
MEASURE_PROCESSES_MAX: Final = 8
MEASURE_RISING_SHARE: Final = 0.1
"""The rate is still rising if the last step beats all earlier ones by more than this fraction."""
MEASURE_OTHER_CPU_SHARE: Final = 0.2
"""A machine counts as busy with something else if other programs took more of its CPU time than this."""

MIN_RATE_KEPT_SHARE: Final = 0.99
"""A cluster keeps up with --min-rate if it answers at least this fraction of it."""
MIN_RATE_JITTER_S: Final = 0.1
"""A pause of this length at the end of that run does not count as falling behind."""

CLUSTER_START_S: Final = 60.0
"""How long the servers of a local cluster may be idle before all of them serve."""
CLUSTER_STOP_S: Final = 10.0
"""The time between SIGTERM and SIGKILL; raftd needs at most 5 s."""
STATUS_TIMEOUT_S: Final = 1.0

COMPARE_KEY_SPACE: Final = 10_000
COMPARE_VALUE_BYTES: Final = 256
COMPARE_CONNECTIONS_MAX: Final = 8
"""Connections per generator for unary calls to etcd or raftd: many for a server, but few enough for
Python."""
COMPARE_PUTS_BESIDE_READS: Final = 20
"""The puts per second that run alongside a workload that only reads."""
COMPARE_PAUSE_S: Final = 0.2
"""The pause between runs, so that one does not pay for the other's leftover background work."""
COMPARE_IDLE_S: Final = 3.0
"""How long the idle CPU use of both clusters is measured."""
COMPARE_OPEN_CLIENTS: Final = 1000
"""Clients in an open loop: this many operations can be in flight before one is delayed for lack of a
client."""
COMPARE_STEADY_CLIENTS: Final = 8
"""The clients that share a steady rate in --production, each with its own connection."""
COMPARE_LARGE_VALUES_S: Final = 3.0
"""The longest closed loop with large values, which fill the disk at 100 MB/s and more."""
COMPARE_COMPACTING_S: Final = 60.0
COMPARE_COMPACTING_ROUNDS_MAX: Final = 3
"""The length of a run with compaction, and the most rounds of it."""
COMPACTION_INTERVAL_S: Final = 5.0
COMPACTION_TIMEOUT_S: Final = 300.0
COMPARE_RUN_EXTRA_S: Final = 1.5
COMPARE_TRIAL_S: Final = 4.0
"""Rough durations of a run's process startup and teardown, and of one failover trial. Only used to estimate
the remaining time."""
PEER_LOAD_GRACE_S: Final = 60.0
"""How long an external load generator may overrun its requested duration."""
PEER_LOAD_HELP_S: Final = 5.0

# What `bench kubernetes` simulates.
KUBERNETES_RENEWAL_S: Final = 10.0
"""Each node renews its lease this often."""
KUBERNETES_LEASE_BYTES: Final = 350
KUBERNETES_POD_BYTES: Final = 2000
KUBERNETES_CONNECTIONS: Final = 16
KUBERNETES_WRITERS: Final = 64
"""Concurrent writers when the objects are preloaded."""
KUBERNETES_PAGE_PAUSE_S: Final = 0.05
"""The pause between two pages of a list."""
KUBERNETES_LAST_EVENTS_S: Final = 1.0
"""How long the watchers wait for the events of the last changes."""
