"""Mutation testing: makes one line wrong at a time, and reports those that `make test` does not notice.

    mutations.py  the wrong versions of a file's lines, and how one gets into the running process
    trials.py     runs the tests that reach each line, in a fork of one pytest process

No file is changed, so a test that starts another process does not see the mutation. mutmut skips decorated
functions, such as properties, and cosmic-ray runs one fixed test command for every mutant.
"""
