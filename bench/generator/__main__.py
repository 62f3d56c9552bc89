"""A generator process. It starts here, because loading all commands would double the time that this takes."""

from bench.generator.worker import main

main()
