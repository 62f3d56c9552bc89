"""Checks that the machines work, at the end of a delivery and for `clientctl doctor`."""
