"""The entry point of a generator process. It is separate because importing all commands would double the
startup time."""

from bench.generator.worker import main

main()
