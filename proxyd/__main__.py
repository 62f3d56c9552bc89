"""Runs proxyd as `python -m proxyd`."""

from proxyd.main import main

main()
