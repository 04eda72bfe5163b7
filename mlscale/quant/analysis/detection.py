"""Tell the objects of a detector from its empty slots, which are most of its predictions.

DETR has a softmax whose last class is "no object", and SSD one whose first class is. RT-DETR has a
sigmoid for each class, so its slot is empty if no logit is positive.

Shape letters: B examples; Q slots; C classes.
"""

from __future__ import annotations

import torch
from torch import Tensor

from mlscale.quant.analysis.forward import ForwardOutput

NO_OBJECT = -1
BOXES_NAME = "boxes"


def find_objects(reference_BQC: Tensor, logits_BQC: Tensor) -> Tensor:
    """Return the class (B, Q) of each slot or `NO_OBJECT`, by the convention of the reference."""
    top_BQ, reference_BQ = reference_BQC.max(dim=2)
    is_softmax_BQ = (top_BQ > 0) | (reference_BQC.logsumexp(dim=2).abs() < 1e-3)
    largest_BQ, classes_BQ = logits_BQC.max(dim=2)
    for background in (reference_BQC.shape[2] - 1, 0):
        if 2 * int((is_softmax_BQ & (reference_BQ == background)).sum()) >= top_BQ.numel():
            return classes_BQ.masked_fill(classes_BQ == background, NO_OBJECT)
    return classes_BQ.masked_fill(largest_BQ <= 0, NO_OBJECT)


def list_other_outputs(reference: ForwardOutput, output: ForwardOutput) -> list[ForwardOutput]:
    """Return all outputs but the main one, with the boxes in which the reference has an object."""
    if reference.boxes_BQ4 is None or output.boxes_BQ4 is None:
        return list(output.others)
    with torch.no_grad():
        is_object_BQ = find_objects(reference.values, reference.values) != NO_OBJECT
    boxes = ForwardOutput("hidden states", output.boxes_BQ4[is_object_BQ], name=BOXES_NAME)
    return [*output.others, boxes]
