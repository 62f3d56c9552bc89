"""The services that nodes and proxies offer alike: what a call means, and the rules of each stream.

A node answers by itself (`raftd.services`), a proxy by the cluster (`proxyd.services`).
"""
