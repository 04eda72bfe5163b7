"""`--format onnx`: an int8 model that ONNX Runtime runs alone.

- `format.py` has the steps of the command. Only it and `support.py` import without the extra.
- `interface.py` and `trace.py` export the float32 graph, and check it against PyTorch.
- `graph.py` finds its layers, and `convert.py` rewrites them with `linear.py` and `convolution.py`.
- `session.py` runs graphs, and `usage.py` writes the files next to the model.
"""
