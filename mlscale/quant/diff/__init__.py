"""`mlscale quant diff`: compare two checkpoints or two probe runs."""
