"""The steps that lead from an observation to the description. Nothing here does I/O."""

from clientctl.tools.machines.plan.steps import Plan, Step

__all__ = ["Plan", "Step"]
