"""`--format onnx`: an int8 model that ONNX Runtime runs alone.

- `format.py` has the steps of the command. It and its own imports work without the extra.
- `interface.py` and `trace.py` export the float32 graph, and check it against PyTorch.
- `heads.py` adds the modules of sentence-transformers. `tokenization.py` describes their inputs.
- `graph.py` finds its layers, and `convert.py` quantizes them.
- `choice.py` chooses their schemes, from `cost.py` and `accuracy.py`.
- `rewrite.py` rounds and writes them, with `linear.py`, `convolution.py` and `weight_only.py`.
- `tokens/` makes the quantized graph skip padding, and other tokens that no output needs.
- `session.py` runs graphs, and `usage.py` writes the files next to the model.
- `source/` starts from an ONNX file instead of a module.
"""
