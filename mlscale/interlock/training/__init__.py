"""`mlscale interlock train`: pipeline-parallel training with interlocking backpropagation."""
