"""The steps that need more than one request to a machine. `delivery` runs all steps in order."""
