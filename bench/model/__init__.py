"""The types of the JSON documents that the commands write, with one module for each kind.

They are typed dictionaries, so a document is its own JSON, also one from another release or another machine.
`bench/README.md` lists the fields.
"""
