"""Former location of `mlscale.commands.runs`."""

from mlscale.commands.runs import CompareConfig, ListConfig, run_compare, run_list

__all__ = ["CompareConfig", "ListConfig", "run_compare", "run_list"]
