"""An ONNX file as `--ckpt`. The file itself, in ONNX Runtime, is the reference model.

- `options.py` recognizes such a file and checks the options. It works without the extra.
- `read.py` checks the file, and `normalize.py` turns it into the graph that the quantizer takes.
- `examples.py` and `arrays.py` load its inputs, and `reference.py` compares other graphs with it.
- `format.py` and `run.py` have the steps of `quant quantize`. `probe/onnx_file.py` reuses them.
"""
