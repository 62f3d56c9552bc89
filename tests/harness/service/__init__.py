"""Whether calls are answered in time; `tests.harness.histories` checks whether the answers are right.

`table` says what is served when, `clients` has a steady client for each column, and `waits` holds what they
have seen against the table. Torture and the full-stack simulation bring about the rows.
"""
