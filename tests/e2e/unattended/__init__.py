"""A year without an operator, on shortened timers: real processes in network namespaces, with TLS, users,
backup and load.

    sudo unshare --mount python -m tests.e2e.unattended FOLDER [--rounds N] [--disks N]

Each round wipes every node's disk in turn, and kills each proxy and the leader. Calm weeks follow, until
`--disks` times a disk's size has been written. Certificates expire every few seconds throughout.
"""
