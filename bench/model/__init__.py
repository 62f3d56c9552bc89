"""The types of the JSON documents that the commands write, with one module for each kind.

They are typed dictionaries, so parsed JSON can be used directly, even if it comes from another release or
another machine. `bench/README.md` lists the fields.
"""
