"""The services that both nodes and proxies offer: the semantics of each call, and the rules of each stream.

A node executes calls itself (`raftd.services`); a proxy forwards them to the cluster (`proxyd.services`).
"""
