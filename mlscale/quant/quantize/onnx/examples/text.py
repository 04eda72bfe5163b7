"""Run the model on texts. Requires onnxruntime, tokenizers and NumPy.

python usage.py "A first text." "A second one."
python usage.py --pair "A query" "A first passage." "A second one."
"""

import argparse
import json
import os
from pathlib import Path
from typing import Any

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

import numpy as np
import onnxruntime
import tokenizers
from tokenizers import Encoding

DIRECTORY = Path(__file__).parent


def load_tokenizer(path: Path, settings: dict[str, Any]) -> Any:
    """Load a tokenizer that pads and truncates, with tokenizers 0.23 or 1.x."""
    library: Any = tokenizers
    tokenizer = library.Tokenizer.from_file(str(path))
    padding, truncation = settings["padding"], settings["truncation"]
    if hasattr(tokenizer, "compile"):  # 1.x
        tokenizer.padding = library.Padding(**padding)
        tokenizer.truncation = library.Truncation(**truncation) if truncation else None
        return tokenizer.compile()
    tokenizer.enable_padding(**padding)
    if truncation:
        tokenizer.enable_truncation(**truncation)
    return tokenizer


class Model:
    """The tokenizer and the ONNX Runtime session."""

    def __init__(self, directory: Path = DIRECTORY) -> None:
        self.settings = json.loads((directory / "preprocessing.json").read_text(encoding="utf-8"))
        self.session = onnxruntime.InferenceSession(str(directory / "model.onnx"))
        self.tokenizer = load_tokenizer(directory / "tokenizer.json", self.settings)

    def encode(self, texts: list[Any]) -> list[Encoding]:
        """Tokenize texts or pairs of texts, and pad them to one length."""
        if "prompt" in self.settings:  # as in sentence-transformers
            texts = [self.settings["prompt"] + text.strip() for text in texts]
            texts = [text.lower() if self.settings["lowercase"] else text for text in texts]
        return list(self.tokenizer.encode_batch(texts))

    def __call__(self, encodings: list[Encoding]) -> dict[str, Any]:
        """Return the output arrays by name."""
        inputs = {
            "input_ids": [encoding.ids for encoding in encodings],
            "attention_mask": [encoding.attention_mask for encoding in encodings],
            "token_type_ids": [encoding.type_ids for encoding in encodings],
        }
        feeds = {x.name: np.array(inputs[x.name], np.int64) for x in self.session.get_inputs()}
        names = [output.name for output in self.session.get_outputs()]
        return dict(zip(names, self.session.run(names, feeds), strict=True))


def main() -> None:
    """Print a line of JSON for each text, with every output.

    A token classifier's logits are shortened to labels, and hidden states to their shape.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("texts", nargs="+")
    parser.add_argument("--pair", help="the first text of each pair, such as a reranker's query")
    args = parser.parse_args()
    model = Model()
    if args.pair and "prompt" in model.settings:
        parser.error("an embedding model takes no pairs")
    encodings = model.encode([(args.pair, text) if args.pair else text for text in args.texts])
    outputs = model(encodings)
    shapes = {output.name: output.shape for output in model.session.get_outputs()}
    labels_file = DIRECTORY / "labels.json"
    labels = json.loads(labels_file.read_bytes()) if labels_file.exists() else None
    # An empty text has only the special tokens that the tokenizer adds.
    special_ids = model.tokenizer.encode_batch([("", "") if args.pair else ""])[0].ids
    for index, encoding in enumerate(encodings):
        ids = encoding.ids[: sum(encoding.attention_mask)]
        results: dict[str, Any] = {}
        for name, values in outputs.items():
            has_length = values.shape[1:2] == (len(encoding.ids),)
            is_per_token = has_length and not isinstance(shapes[name][1], int)
            row = values[index, : len(ids)] if is_per_token else values[index]
            if labels and name == "logits" and row.ndim == 2:
                results[name] = [
                    [model.tokenizer.id_to_token(token_id), labels[label]]
                    for token_id, label in zip(ids, row.argmax(1), strict=True)
                    if token_id not in special_ids
                ]
            elif labels and name == "logits":
                results[name] = dict(zip(labels, row.tolist(), strict=True))
            elif "hidden_state" in name and len(outputs) > 1:
                results[name] = {"shape": row.shape}
            else:
                results[name] = row.tolist()
        print(json.dumps(results))  # noqa: T201


if __name__ == "__main__":
    main()
