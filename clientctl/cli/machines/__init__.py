"""The commands that manage a cluster's machines: setup, deliver, restore and teardown."""
