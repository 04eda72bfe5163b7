"""`mlscale batch study`: adaptive batch size controllers compared with fixed batch sizes."""
