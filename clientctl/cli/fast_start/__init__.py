"""Runs short commands over blocking sockets, because importing Trio takes longer than they do.

A command is a coroutine that never suspends as long as everything succeeds. On the first failure it suspends,
and Trio resumes it from that point with the full client, which handles failover and explains errors. As a
result, no step runs twice.
"""
