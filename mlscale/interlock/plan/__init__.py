"""`mlscale interlock plan`: predict pipeline throughput before training."""
