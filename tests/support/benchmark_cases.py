"""The commands that run each benchmark script with `--tiny`, and their expected output."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BENCHMARKS = ROOT / "benchmarks"
NUMBER_PATTERN = r"[-+]?\d[\d,]*(?:\.\d+)?(?:e[-+]\d+)?%?"


@dataclass(frozen=True)
class Case:
    """One run of a script.

    Attributes:
        command: The script and its arguments, without `--tiny`.
        rows: Texts that the output must contain. `#` is a finite number, and `~` is `# (# to #)`.
        peer_rows: The row of each optional peer, by module. Without it, the script must say so.
        files: Files that the script must write in its working directory.
        modules: Required Python modules that are not dependencies of mlscale.
        programs: Required programs.
        tokenizers: Required tokenizers from tests/models.txt.
        uses_namespaces: Whether the script creates network namespaces.
    """

    command: str
    rows: Sequence[str]
    peer_rows: Mapping[str, str] = field(default_factory=dict)
    files: Sequence[str] = ()
    modules: Sequence[str] = ()
    programs: Sequence[str] = ()
    tokenizers: Sequence[str] = ()
    uses_namespaces: bool = False

    @property
    def script(self) -> str:
        return self.command.split()[0]


def contains_row(output: str, row: str) -> bool:
    """Return whether the output contains one of `Case.rows`, with any number of spaces."""
    parts = row.replace("~", "# (# to #)").split("#")
    pattern = NUMBER_PATTERN.join(map(re.escape, parts))
    return re.search(pattern, re.sub(" +", " ", output)) is not None


CASES = [
    Case(
        "claims/atari_ablation.py runs",
        ["| defaults | #, # |", "helps on breakout (score): ", "| bundled, autofire | # |"],
        files=[f"runs/tiny/values/atari_{step}.json" for step in ("screen", "confirm", "bundled")],
    ),
    Case("atari_bundle.py runs --output-dir weights", [": bundled with a mean score of #"]),
    Case(
        "atari_eval.py",
        ["| mlscale | ~ | ~ | # | ~ | 1.00", "| AtariVectorEnv, 1 environments | ~ | ~ | # | ~ |"],
        peer_rows={"envpool": "| EnvPool, asynchronous, 2 environments | ~ | ~ | # | ~ |"},
    ),
    Case(
        "atari_exploration.py",
        ["| random 1 | # | 1.00 | # |", "| low_rank 4 | # | # |"],
    ),
    Case(
        "atari_own_env.py both", ["| AtariPreprocessing | ", "| mlscale, two workers | # | # | # |"]
    ),
    Case("atari_table.py", ["| Pong | # | #", "| 1.5 | 1.5 |", "predicted from five games: #"]),
    Case(
        "batch_forecast.py",
        ["| digits | constant | 16 | # |", "| text | cosine | 64 | # |", "median noise scale"],
    ),
    Case(
        "breadth.py runs --only atari-score-* --only quant-probe-image --only Gossip",
        ["| `atari-score-csv` | # rows | #, # | # | #, # | # | #, # | # |", "| `Gossip` | "],
        modules=["pandas", "tensorboard"],
    ),
    Case(
        "breadth.py runs --only atari-score-monitors --repeat 1",
        ["atari-score-monitors: growth ~, gap ~"],
        modules=["pandas"],
    ),
    Case(
        "gpu.py runs --only int8-1b-cpu",  # tests/e2e/test_emulated_benchmark.py runs the others
        ["| int8-1b-cpu | mlscale | | # | # | # |"],
        peer_rows={"llmcompressor": "| int8-1b-cpu | llm-compressor | | # | # | # |"},
    ),
    Case("batching.py", ["measured every 1 steps: ~", "measured every 10 steps: ~"]),
    Case(
        "chat_base_model.py",
        ["saved generation config: # of 2 stop", "llama.cpp: # of 2 stop"],
        modules=["peft", "gguf"],
        programs=["llama-completion"],
    ),
    Case("chat_masks.py", ["# equal to the oracle"], modules=["trl"]),
    Case(
        "chat_memory.py trace", ["tiny 2048 False # # #", "tiny 8192 True # # #"], modules=["peft"]
    ),
    Case(
        "chat_memory.py command",
        ["adapter_model.safetensors", "largest process: # GB, # bytes per parameter"],
        modules=["peft"],
    ),
    Case(
        "chat_speed.py train",
        ["SFTTrainer: test loss #", "mlscale: test loss #", "simulate: test loss #\n ~ CPU s"],
        modules=["peft", "trl"],
    ),
    Case(
        "chat_speed.py prepare",
        ["apply_chat_template: ~ CPU s", "mlscale: ~ CPU s", "mlscale, cached: ~ CPU s"],
    ),
    Case(
        "custom_task.py",
        ["| DDP and DataLoader | ~ | 1.00", "| mlscale | ~ | ~ | ~ | ~ | ~ | ~ | # |"],
    ),
    Case(
        "decentral.py",
        [
            "| DDP all-reduce | # |",
            "| all-reduce | # |",
            "| exp | # | ~ | 1.00 |",
            "| Gossip awc | # | ~ |",
        ],
    ),
    Case(
        "decentral_link.py",
        [
            "| gloo all-reduce | # | 1.00",
            "measured / predicted",
            "| ring | # | ~ | 1.50 |",
            "| OverlappedGossip | # | ~ |",
        ],
        uses_namespaces=True,
    ),
    Case("float32_commands.py", ["| `quant probe` | ~ | ~ | ~ |"]),
    Case("float32_matmul.py", ["| 330 x 768 x 768 | # | # | ~ |", "| 32 x 64 x 64 | # | # | ~ |"]),
    Case(
        "frameworks.py time",
        [
            "| 0 | ddp | yes | # | # | # | # |",
            "| 0 | localsgd |",
            "| 0 | mlscale |",
            "| times | rounds in which both reach the target |",
            "of 1 |",
        ],
        modules=["accelerate"],
        uses_namespaces=True,
    ),
    Case(
        "decentral_slow_links.py --tables link,straggler",
        [
            "| times fewer bytes than plain DiLoCo | 3.",
            "| loss vs. all-reduce (%) | ~ |",
            "| throughput vs. the sum of the speeds (%) | ~ |",
        ],
        uses_namespaces=True,
    ),
    Case(
        "decentral_slow_links.py --tables faults",
        ["| frozen: replicas at the end | 3.00", "| frozen: distinct outer parameters | 1.00"],
        modules=["torchft"],
        uses_namespaces=True,
    ),
    Case(
        "dqn.py",
        ["| mlscale dqn | ~ | ~ |", "| mlscale dqn_rnd | ~ | ~ |", "\n| Stable-Baselines3 #"],
        modules=["stable_baselines3"],
    ),
    Case(
        "dqn.py --task pong",
        ["| mlscale PQN, dqn_mbe | ~ | ~ |", "| mlscale dqn | ~ | ~ |", "CleanRL is omitted"],
        modules=["stable_baselines3", "cv2"],
    ),
    Case(
        "dqn_memory.py",
        ["mlscale 1.#x frames", "optimize_memory_usage 4.0", "Stable-Baselines3 8.0"],
        modules=["stable_baselines3"],
    ),
    Case(
        "claims/findings.py runs clipping",
        ["enlarges outliers (log ratio): # [#, #], margin #, 2 seeds"],
        files=["runs/tiny/values/clipping.json"],
    ),
    Case(
        "claims/findings.py runs lunar_lander",
        ["than dqn (return): # [#, #], margin 40, 2 seeds"],
        files=["runs/tiny/values/lunar_lander.json"],
    ),
    Case(
        "claims/findings.py runs interlocking",
        ["pairwise@0 beats local training (test loss): # [#, #]", "end-to-end training (speed): "],
        files=["runs/tiny/values/interlocking.json"],
    ),
    Case(
        "claims/findings.py runs simigrad",
        ["SimiGrad beats AdaScale at mean batch sizes # and #"],
        files=["runs/tiny/values/simigrad.json"],
    ),
    Case(
        "claims/findings.py runs locomotion",
        ["8 environments train faster than 2 (log ratio): # ["],
        files=["runs/tiny/values/locomotion.json"],
    ),
    Case(
        "claims/findings.py runs ada",
        ["Ada needs fewer bytes than torus (log ratio): # [#, #]"],
        files=["runs/tiny/values/ada.json"],
    ),
    Case(
        "claims/word_boundaries.py runs",
        ["gain of pretraining: ", "gain of binary: "],
        files=["runs/tiny/values/word_boundaries.json"],
    ),
    Case("image_defaults.py", ["| tiny | shapes | # |"]),
    Case("imagenet.py loader", ["mlscale: ~", "Pillow: ~", "ratio: ~"]),
    Case("imagenet.py startup", ["rank 0, first step starts: # s", "rank 1, step 1 ends: # s"]),
    Case(
        "interlock.py",
        [f"| 4 | {name} | 4 | # | # | # |" for name in ("local", "end-to-end", "gpipe", "1f1b")],
    ),
    Case(
        "interlock.py --rounds 1",
        [f"| {name} | # | # | # | ~ | # |" for name in ("one", "local", "end-to-end", "1f1b")],
    ),
    Case(
        "interlock_memory.py",
        ["command: peak # GB", "stage 4: peak # GB", "pairwise adds 2 heads of # GB"],
        modules=["peft"],
    ),
    Case(
        "interval_coverage.py",
        [
            "| 1 | normal | 3 | # / # / # | # / # / # | # / # / # |",
            "| 26 | two-peaked | 10 | # / # / # |",
            "| 5 | 5 | # / # | # / # | # / # |",
        ],
    ),
    Case(
        "pretrain.py",
        [
            "| mlscale | # | 1.00",
            "| Trainer, line by line | # | ~ |",
            "| Trainer, packed | # | ~ |",
        ],
        modules=["accelerate"],
    ),
    Case("pretrain.py --reading", ["batching (us per token)", "| # | # | # | # |"]),
    Case(
        "pretrain.py --init-from random",
        ["validation loss # to #", "| mlscale / Trainer | ~ | ~ | ~ | ~ |"],
        modules=["accelerate"],
    ),
    Case(
        "qd.py",
        [
            "| sphere, CMA-MAE | # / # | ~ |",
            "| arm, MAP-Elites, batch 1,024 | # / # | ~ |",
            "quadruped: # evaluations per CPU second, # in physics",
        ],
        modules=["ribs"],
    ),
    Case("qd_workers.py", ["| no workers | ~ | ~ | # | 1.00", "| 2 workers | ~ | ~ | # | ~ |"]),
    Case(
        "quant_advice.py",
        ["budget: # MB, KL #", "plain: +0.0 MB, KL #", "ratios: ~, ~"],
        modules=["compressed_tensors"],
    ),
    Case(
        "quant_gguf.py --speed --figure kl.png",
        ["Q4_K_M+\n llama.cpp: # MB", "KL ratio: English #, German #, Russian #", "speed ratio: ~"],
        files=["kl.png"],
        modules=["gguf"],
        programs=["llama-bench", "llama-imatrix", "llama-perplexity", "llama-quantize"],
    ),
    Case(
        "quant_gguf_attribution.py",
        ["shuffled: next-token accuracy #", "feed-forward: # (# after seen, # after unseen"],
        modules=["gguf"],
    ),
    Case(
        "quant_gguf_experts.py",
        ["default, English: KL #, ratio 1.00", "routing weights, Spanish: KL #, ratio ~"],
        modules=["gguf"],
    ),
    Case(
        "quant_gptq.py",
        ["mlscale: KL #, mlscale / this 1.00", "llm-compressor is omitted"],
        modules=["compressed_tensors"],
    ),
    Case("quant_gptq_scales.py", ["absmax: mean #, median #", "search / absmax: # / # = ~"]),
    Case(
        "quant_int8.py",
        ["| mlscale w8a8 | # | ~ | ~ | # |", "| quantize_dynamic | # |"],
        peer_rows={"torchao": "| torchao, eager | # |"},
    ),
    Case("quant_monitor.py", ["| tiny, #M | # | # | # | ~ |"]),
    Case(
        "quant_onnx.py all models",
        [
            "| BERT | # / # | # / # | # / # | # / # | # / # |",
            "| BERT | sorted sentences | 32 | # | # | # | ~ |",
            "| ViT | images | 1 | # | # | # | ~ |",
            "mlscale: 32,640",
        ],
        modules=["onnxscript"],
    ),
    Case(
        "quant_onnx_convolutions.py all networks",
        ["| ResNet | 0 / # | # | # | # | # | ~ | ~ |"],
        modules=["onnxscript"],
    ),
    Case("quant_probe.py --full", ["| probe | ~ | ~ | # |", "| probe --full | ~ | ~ | # |"]),
    Case(
        "quant_ranking.py",
        ["| per token | ~ | ~ |", "| probe score | ~ | ~ |", "predicted errors: #"],
    ),
    Case("quant_reactions.py", ["120 reactions of up to # tokens"]),
    Case("quant_speed.py baseline", ["baseline: ~ CPU s", "0.0001: none", "is identical: True"]),
    Case("quant_speed.py peer", ["fp8, mlscale: ~ CPU s", "llm-compressor is omitted"]),
    Case(
        "quant_streaming.py large",
        ["(as planted)", "quantize: # s, # CPU s, # GB, verified with ['"],
        modules=["compressed_tensors"],
    ),
    Case(
        "quant_streaming.py gguf",
        ["GGUF: # s, # CPU s, # GB, 4.# bits per weight"],
        modules=["gguf"],
    ),
    Case(
        "quant_streaming.py gptq",
        ["# s, # CPU s, # GB", "'status': 'passed'"],
        modules=["compressed_tensors"],
    ),
    Case(
        "quant_streaming.py overhead",
        [": ~ times as long", "same ranking: True, same weights: True"],
        modules=["compressed_tensors"],
    ),
    Case("start.py", ["| `runs list many` | ~ |", "| `batch train --preset tiny` | ~ |"]),
    Case(
        "text_corpus.py corpus.txt",
        ["dict-gcide: 0.1 MB", "dict-freedict-eng-deu: 0.1 MB"],
        files=["corpus.txt"],
    ),
    Case(
        "tokenize_encode.py",
        [f"| {name} | mlscale | ~ | ~ | # | identical |" for name in ("GPT-2", "BERT")],
        peer_rows={
            name: f"| {name} | ~ | ~ | # | identical |" for name in ("tiktoken", "gigatoken")
        },
        tokenizers=["distilbert/distilgpt2", "google-bert/bert-base-uncased"],
    ),
    Case(
        "tokenize_encode.py --memory --tokenizers BERT",
        ["| BERT | mlscale | # | # | # |"],
        tokenizers=["google-bert/bert-base-uncased"],
    ),
    Case(
        "tokenize_train.py",
        ["| mlscale all nine | # | # | # |", "| tokenizers unigram | ~ | ~ | ~ |"],
        peer_rows={
            "sentencepiece": "| sentencepiece bpe | ~ | ~ | ~ |",
            "rustbpe": "| rustbpe bpe, bytes | ~ | ~ | ~ |",
            "bpeasy": "| bpeasy bpe, bytes | ~ | ~ | ~ |",
        },
    ),
    Case(
        "walk.py",
        [
            "bare physics, CPU time: ~",
            "terrain step / flat step: ~",
            "mlscale, samples per CPU second: ~",
        ],
        peer_rows={"rsl_rl": "mlscale / rsl-rl-lib: ~"},
    ),
    Case("walk_sizes.py 0.5 robot.xml", [], files=["robot.xml"]),
]
