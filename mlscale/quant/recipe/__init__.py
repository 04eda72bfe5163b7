"""Train a small decoder under different recipes, quantize it, and see which recipes break it.

Source work: Ahmadian et al. 2023, "Intriguing properties of quantization at scale" (arXiv
2305.19268), which trains models of 410 million to 52 billion parameters and finds that weight
decay, dropout, clipping of gradients and the number format of training decide whether int8 hurts.

Reproduced: its controls (weight decay 0.1, clipping at 1, no dropout, bfloat16); its axes, one at a
time (weight decay without clipping, clipping at little weight decay, dropout, number format at two
weight decays); int8 by token and output channel and four bits by column after training; its four
measures; outlier features by the rule of Dettmers et al. 2022 and beyond four deviations.

Deviations: models and texts are small, and damage is measured in validation loss and in divergence
from the exact model, not in the accuracy of tasks. The model is GPT-2's with an output head of its
own. The paper's code, schedule and texts were not available. The output head and embeddings are not
quantized. Half precision here means weights, activations and gradients in 16 bits beside a master
copy in float32, with losses scaled in float16 (Micikevicius et al. 2018, arXiv 1710.03740).

Not known: whether what is found at this scale holds at the paper's.
"""
