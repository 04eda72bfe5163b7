"""`mlscale qd study`: the effect of the batch size on MAP-Elites at a fixed evaluation budget."""
