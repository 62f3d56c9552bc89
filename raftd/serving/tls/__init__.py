"""Decides, by their certificates, who may call a node or a proxy."""
