"""A restore: a delivery that gives all nodes other data before it starts them."""
