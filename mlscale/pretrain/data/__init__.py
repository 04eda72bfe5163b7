"""The pretraining data pipeline: tokenization, document order, masking and batching."""
