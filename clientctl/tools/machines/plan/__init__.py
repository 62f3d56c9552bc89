"""Plans the steps from the observed state to the desired one. Nothing here does I/O."""

from clientctl.tools.machines.plan.steps import Plan, Step

__all__ = ["Plan", "Step"]
