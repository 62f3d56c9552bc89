"""Concurrency on Trio: the event loop, futures, error containment, and a clock that stops during a pause."""
