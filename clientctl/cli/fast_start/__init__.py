"""Runs short commands over blocking sockets, because importing Trio takes longer than they do.

A command is a coroutine, which never suspends while all goes well. At the first trouble it does, and Trio
continues it from there with the full client, which fails over and explains errors. So no step is repeated.
"""
