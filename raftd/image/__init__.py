"""Adapts the container image to the given settings and volumes, for `deploy/container/launch`."""
