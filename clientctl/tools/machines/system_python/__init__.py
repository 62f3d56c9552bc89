"""Code that runs on a machine, as root, in the system's Python, whether or not raftd is installed.

`ssh.connection` sends these modules. They must run on Python 3.9, and import only the standard library and
each other.
"""
