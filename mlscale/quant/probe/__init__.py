"""`mlscale quant probe`: analyze a model's quantization error and recommend remedies."""
