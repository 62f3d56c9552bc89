"""Bugs that such systems have had, put back one by one: does the suite catch them?

`python -m tests.harness.seeded_bugs` says for each which check has caught it, and after how much.

    edits.py    bugs that a few words of the source bring back; the tests of the package around must fail
    suite.py    puts each bug into a copy of the project, or into simulated clusters

Bugs of Raft itself are those of `tests/raft/simulation/bugs.py`, which random histories must catch.
"""
