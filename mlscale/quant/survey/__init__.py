"""`mlscale quant survey`: outliers and int8 error against model size."""
