"""Decides which tests run when. Markers say what a test needs; `parts` groups the tests, `changes` says what
a changed path calls for, and `steps` lists what `.ci/run` and `make test-all` do.

    python3 -m tests.harness.tiers check [--since COMMIT]
    python3 -m tests.harness.tiers ci
    python3 -m tests.harness.tiers all [STEP ...]

These run before there is a virtual environment, so only `plugin` and the tests import other packages.
"""
