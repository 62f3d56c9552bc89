"""The rules that every handle of the library obeys, on all three clients. A handle is an object that a
program gets from a client, such as a watch, a cache or a lock.

- `dropping`: an unreferenced watch or cache is closed; an unreferenced lock stays held, with a warning.
- `blocks`: a block covers the body that it appears to cover, and the last block on a handle closes it.
- `decorators`: a decorator or `lead` covers the whole run of its function, or rejects the function.
- `failures`: work that keeps failing in the background logs one warning, and one line when it recovers.
- `program_code`: a program's log handlers, hooks and callbacks never run on a client's thread.
- `waits`: closing or cancelling a handle ends its waits at once.
- `suspensions`: locks and leases take into account the time that the machine was suspended.

`tests/unit/clientctl/handles` has a table with a row for each handle.
"""
