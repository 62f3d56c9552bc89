"""Real processes on links and disks that fail, and a check of every reply (tests/e2e/torture/README.md).

`__main__`   a campaign: runs with one seed after the other, and their sums.
`run`        one run from start to verdict; `nemesis` chooses its `faults`; `ending` has its last checks.
`cluster`    the processes, and what an operator does with them; `machine` is one of them with disk and clock.
`hardware`   the library that is loaded into them; `trace` is what it notes, `disk` what a power loss leaves.
`links`      packets between the machines; `delay_line` holds some back.
`load`       the clients' work: `requests` sent by `clients`, and `watchers`.
`users`      their passwords and roles, which change meanwhile.
`report`     what a run leaves behind; `picture` draws it.
`crashes`    the store alone, with power losses in each of its syncs.
`file_system` a real one, whose power `test_power_cuts` cuts under a cluster.
`bugs`       known bugs, put back, which these checks must catch.
"""
