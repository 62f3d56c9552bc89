"""Sets up a cluster's machines. Each line imports only from those below it:

    delivery, restore, teardown, rebuilding, renewal        the commands
    verify                                                  whether the result works
    apply                                                   the changes
    plan                                                    which changes are needed
    observe                                                 what the machines are like
    describe                                                what they should be like
    ssh                                                     the way to them
    raftd_python, system_python                             what runs on them
    machine, source, errors

A command may also build on another, as `restore` does on `delivery`.
"""
