"""Code that runs on a machine, as root, in the Python of its installed release.

`ssh.remote` sends these modules with each request, because that release may be an earlier one. They import
only the standard library, `cryptography`, `tomlkit` and modules of this project, which travel with them.
"""
