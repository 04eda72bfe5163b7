"""Study how the training recipe affects quantization error in a small decoder.

Based on Ahmadian et al. 2023, "Intriguing properties of quantization at scale" (arXiv 2305.19268).
That paper trains models of 410M to 52B parameters and finds that weight decay, dropout, gradient
clipping and the training dtype determine how much int8 quantization degrades them.

Taken from the paper:

- The control recipe: weight decay 0.1, gradient clipping at 1, no dropout, bfloat16.
- One-factor ablations: weight decay without clipping, clipping at low weight decay, dropout, and
  dtype at two weight decays.
- Post-training W8A8 (per-token, per-channel) and per-channel 4-bit quantization.
- Its four metrics, and outlier features by the rule of Dettmers et al. 2022 and by a 4-sigma rule.

Differences:

- Models and corpora are small. Whether the findings hold at the paper's scale is unknown.
- Quantization error is measured as validation loss and as KL divergence from the unquantized model,
  not as task accuracy.
- The model is GPT-2 with an untied LM head. The LM head and the embeddings are not quantized.
- The paper's code, schedule and data were not available.
- Half precision means 16-bit weights, activations and gradients with float32 master weights, and
  loss scaling for float16 (Micikevicius et al. 2018, arXiv 1710.03740).
"""
