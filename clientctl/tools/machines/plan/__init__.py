"""The steps that lead from an observation to the description. Nothing here does I/O."""
