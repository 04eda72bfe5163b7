"""`mlscale quant quantize`: quantize a checkpoint, evaluate it and export it."""
