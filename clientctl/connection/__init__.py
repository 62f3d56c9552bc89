"""How the library connects to a cluster: its links, streams and sessions.

Each `SharedLink` has one current server, and only the link itself switches to another. The other modules
detect faults and report them to it. A client has three links, which switch servers independently: one for the
session, one for watches and one for leases.

| sign                     | noticed by      | what moves                     | return                       |
|--------------------------|-----------------|--------------------------------|------------------------------|
| the connection fails     | `shared_link`   | that link, to the next         | none                         |
|                          |                 | endpoint                       |                              |
| silence while dialling,  | `endpoint_race` | that link, before any call, to | a short head start for 10 s, |
| and another one answers  |                 | the first that has a leader    | then the usual one           |
| a redirect to the leader | `shared_link`   | the session                    | none                         |
| the leader's address     | `detour`        | nothing: the follower relays   | to the leader, once a probe  |
| fails, or is foreign     |                 | the writes                     | (every 2 s) reaches it       |
| calls stall, and their   | `leader_check`  | the session, if another        | none                         |
| server is silent or has  |                 | endpoint has a leader          |                              |
| no leader                |                 |                                |                              |
| a read is overdue        | `hedged_reads`  | a copy of it; the session, if  | none                         |
|                          |                 | the copy is answered first     |                              |
| the member is out of     | `last_resort`   | the session and the watches,   | there, and calls wait, if no |
| rotation, and refuses    |                 | to the next endpoint           | other endpoint is reachable  |
| the next server has      | `watch_stream`  | the watches, back to the       | when that stream ends        |
| compacted a moved watch  |                 | member that is out of rotation |                              |

Switching servers retries the reads in flight, and the session ensures that a retried write is applied only
once. `clientctl.cli.fast_start.dialling` repeats the logic of `endpoint_race`, without Trio.
"""
