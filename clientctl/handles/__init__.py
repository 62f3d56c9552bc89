"""The rules that every handle of the library obeys, on all three clients. A handle is an object that a
program gets from a client, such as a watch, a cache or a lock.

- `dropping`: what reads ends once nobody can reach it. What holds stays held, and warns.
- `blocks`: a block covers the body that it appears to cover, and the last block on a handle closes it.
- `decorators`: a decorator or `lead` covers the whole run of its function, or refuses the function.
- `failures`: work that keeps failing in the background logs one warning, and one line when it recovers.
- `program_code`: a program's log handlers, hooks and callbacks never run on a client's thread.
- `waits`: closing or cancelling a handle ends its waits at once.
- `suspensions`: what holds counts the time for which its machine was suspended.

`tests/unit/clientctl/handles` has a table with a row for each handle.
"""
