"""Analysis passes that measure layer inputs and quantization error by running a model."""
