"""`mlscale batch probe`: measure the gradient noise scale and predict batch size trade-offs."""
