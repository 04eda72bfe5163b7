"""`mlscale pretrain predict` and `fill`: inference with fine-tuned and pretrained encoders."""
