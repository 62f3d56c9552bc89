"""Watch coalescing: the proxy opens one watch per range on a node, however many clients share it.

`shared_watches` tracks all watches, `feed` is one shared range, `upstream` maintains the stream to a node,
`catch_up` fetches history for one watch, and `stream` speaks etcd's protocol with one client.
"""
