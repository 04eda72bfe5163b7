"""Run the model as sentence-transformers does. Requires onnxruntime, tokenizers and NumPy.

python usage.py "A first text." "A second one."
python usage.py --mode query "A query"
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

DIRECTORY = Path(__file__).parent


def tokenize(tokenizer: Any, texts: list[Any], settings: dict[str, Any]) -> dict[str, Any]:
    """Return the inputs of the graph for texts or pairs of texts, padded to one length."""
    rows = [tokenize_text(tokenizer, text, settings) for text in texts]
    length = max(len(row["input_ids"]) for row in rows)
    is_left = settings["padding"]["direction"] == "left"
    inputs = {}
    for name in rows[0]:
        value = settings["padding"]["pad_id"] if name == "input_ids" else 0
        padded = []
        for row in rows:
            padding = [value] * (length - len(row[name]))
            padded.append(padding + row[name] if is_left else row[name] + padding)
        inputs[name] = np.array(padded, np.int64)
    return inputs


def tokenize_text(tokenizer: Any, text: Any, settings: dict[str, Any]) -> dict[str, list[int]]:
    """Apply the prompt or the chat template, truncate, and expand a ColBERT query."""
    parts = [text] if isinstance(text, str) else list(text)
    if template := settings["template"]:  # the pieces around the texts, with the prompt
        parts = [template[0] + "".join(map(str.__add__, parts, template[1:]))]
    else:
        parts[0] = settings["prompt"] + parts[0]
    source = parts[0] if len(parts) == 1 else tuple(parts)
    truncation = settings["truncation"]
    options: dict[str, Any] = {"add_special_tokens": not template}
    if hasattr(tokenizers, "Truncation"):  # version 1
        options["truncation"] = truncation and vars(tokenizers)["Truncation"](**truncation)
    elif truncation:
        tokenizer.enable_truncation(**truncation)
    else:
        tokenizer.no_truncation()
    encoding = tokenizer.encode_batch([source], **options)[0]
    ids, types = list(encoding.ids), list(encoding.type_ids)
    mask = [1] * len(ids)
    if (suffix := settings["suffix_ids"]) and len(ids) == truncation["max_length"]:
        ids[-len(suffix) :] = suffix  # truncation has removed the end of the template
    if expansion := settings["expansion"]:
        count = max(0, expansion["length"] - len(ids))
        ids += [expansion["token_id"]] * count
        types += [0] * count
        mask += [int(expansion["attend"])] * count
    return {"input_ids": ids, "attention_mask": mask, "token_type_ids": types}


class Model:
    """The tokenizer and the ONNX Runtime session."""

    def __init__(self, directory: Path = DIRECTORY) -> None:
        self.settings = json.loads((directory / "preprocessing.json").read_text(encoding="utf-8"))
        self.session = onnxruntime.InferenceSession(str(directory / "model.onnx"))
        tokenizer: Any = tokenizers.Tokenizer.from_file(str(directory / "tokenizer.json"))
        self.tokenizer = tokenizer.compile() if hasattr(tokenizer, "compile") else tokenizer

    def __call__(self, texts: list[Any], mode: str | None = None) -> list[Any]:
        """Return an array for each text or pair: its embedding, its vectors or its scores."""
        return [next(iter(outputs.values())) for outputs in self.run(texts, mode)]

    def run(self, texts: list[Any], mode: str | None = None) -> list[dict[str, Any]]:
        """Return the mode's result for each text or pair, followed by the backbone's outputs."""
        settings = self.settings["modes"][mode] if mode else self.settings
        inputs = tokenize(self.tokenizer, texts, settings)
        feeds = {item.name: inputs[item.name] for item in self.session.get_inputs()}
        modes = [self.settings, *self.settings["modes"].values()]
        of_modes = {name for other in modes for name in other["outputs"]}
        of_backbone = [x.name for x in self.session.get_outputs() if x.name not in of_modes]
        names = [*settings["outputs"], *of_backbone]
        outputs = dict(zip(names, self.session.run(names, feeds), strict=True))
        result, *masks = settings["outputs"]
        if masks:  # a multi-vector model uses only some positions
            pairs = zip(outputs[result], outputs.pop(masks[0]), strict=True)
            outputs[result] = [row[mask] for row, mask in pairs]
        return [{name: x[index] for name, x in outputs.items()} for index in range(len(texts))]


def main() -> None:
    """Print a line of JSON for each text, with every output. Hidden states show their shape."""
    model = Model()
    parser = argparse.ArgumentParser()
    parser.add_argument("texts", nargs="+")
    parser.add_argument("--pair", help="the first text of each pair, which a reranker needs")
    parser.add_argument("--mode", choices=list(model.settings["modes"]), help="a task or a prompt")
    args = parser.parse_args()
    if model.settings["takes_pairs"] != (args.pair is not None):
        parser.error("a reranker needs --pair, and an embedding model takes no pairs")
    texts = [text if args.pair is None else (args.pair, text) for text in args.texts]
    for text in texts:  # one at a time, so that no output has padding
        (outputs,) = model.run([text], args.mode)
        results = {
            name: {"shape": x.shape} if "hidden_state" in name else x.tolist()
            for name, x in outputs.items()
        }
        print(json.dumps(results))  # noqa: T201


if __name__ == "__main__":
    main()
