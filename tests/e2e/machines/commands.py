"""Runs commands on the host. Some build images for minutes, so only the test's timeout bounds them."""

import subprocess


def call(*argv, stdin=b"", **options):
    """Run a command that must succeed; return its standard output."""
    argv = [str(it) for it in argv]
    done = subprocess.run(argv, input=stdin, capture_output=True, **options)
    assert done.returncode == 0, f"{argv}: {(done.stdout + done.stderr).decode(errors='replace')}"
    return done.stdout.decode()
