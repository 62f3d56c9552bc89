"""Sets up a cluster's machines. Each layer imports only from the layers below it:

    delivery, restore, teardown, rebuilding, renewal        the commands
    verify                                                  checks that the result works
    apply                                                   makes the changes
    plan                                                    decides which changes are needed
    observe                                                 finds the machines' current state
    describe                                                defines their desired state
    ssh                                                     connects to them
    raftd_python, system_python                             code that runs on them
    machine, source, errors

A command may also build on another, as `restore` does on `delivery`.
"""
