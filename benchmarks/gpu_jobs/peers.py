"""Baselines for each job: a peer library, or the bottleneck of the job on its own.

Each function returns the rates of consecutive parts of its run after a warmup, if it has any.
Only `train_one_model` and `step_physics` import mlscale.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

from helpers.tiny_mode import IS_TINY

from gpu_jobs.commands import NUM_PARTS, OUT
from gpu_jobs.inputs import NUM_CALIBRATION_SEQUENCES, SEQUENCE_LENGTH


def measure_rates(step: Callable[[], object], units_per_step: int, num_steps: int) -> list[float]:
    """Time `NUM_PARTS` parts of `num_steps` steps each, after one more part as a warmup."""
    import torch

    num_steps = 1 if IS_TINY else num_steps
    rates = []
    for _ in range(1 + NUM_PARTS):
        start_s = time.perf_counter()
        for _ in range(num_steps):
            step()
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        rates.append(units_per_step * num_steps / (time.perf_counter() - start_s))
    return rates[1:]


def train_with_mjlab(num_robots: int) -> list[float]:
    """Train mjlab's Go1 on flat ground, with its own PPO settings."""
    import mjlab.tasks  # noqa: F401 - registers the tasks
    from mjlab.envs import ManagerBasedRlEnv
    from mjlab.rl import MjlabOnPolicyRunner, RslRlVecEnvWrapper
    from mjlab.tasks import registry
    from mjlab.utils.torch import configure_torch_backends

    configure_torch_backends()
    name = "Mjlab-Velocity-Flat-Unitree-Go1"
    env_config, agent = registry.load_env_cfg(name), registry.load_rl_cfg(name)
    env_config.scene.num_envs = num_robots
    agent.logger = "tensorboard"  # The default is Weights & Biases.
    env = RslRlVecEnvWrapper(ManagerBasedRlEnv(env_config, "cuda:0"), agent.clip_actions)
    runner = MjlabOnPolicyRunner(env, dataclasses.asdict(agent), None, "cuda:0")
    return measure_rates(lambda: runner.learn(4), 4 * num_robots * agent.num_steps_per_env, 1)


def train_one_model(batch_size: int) -> list[float]:
    """Train one ResNet-20 in a plain loop, on a batch that is already on the GPU."""
    import torch

    from mlscale.supervised.tasks.image_models import make_cifar_resnet

    model = make_cifar_resnet(3, 3, 10).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, fused=True)
    images = torch.randn(batch_size, 3, 32, 32, device="cuda")
    labels = torch.randint(10, (batch_size,), device="cuda")

    def step() -> None:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()

    return measure_rates(step, batch_size, max(3, min(50, 50_000 // batch_size)))


def search_with_qdax(batch_size: int) -> list[float]:
    """Run MAP-Elites on the arm with 8 joints and 64 x 64 cells, 100 generations per call."""
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    import jax
    from qdax.core.containers.mapelites_repertoire import compute_euclidean_centroids
    from qdax.core.emitters.mutation_operators import isoline_variation
    from qdax.core.emitters.standard_emitters import MixingEmitter
    from qdax.core.map_elites import MAPElites
    from qdax.tasks.arm import arm_scoring_function
    from qdax.utils.metrics import default_qd_metrics

    bounds = {"minval": 0.0, "maxval": 1.0}
    vary = functools.partial(isoline_variation, iso_sigma=0.01, line_sigma=0.2, **bounds)
    emitter = MixingEmitter(None, vary, variation_percentage=1.0, batch_size=batch_size)
    metrics = functools.partial(default_qd_metrics, qd_offset=1.0)
    search = MAPElites(arm_scoring_function, emitter, metrics)
    key = jax.random.key(0)
    centroids = compute_euclidean_centroids((64, 64), **bounds)
    archive, emitter_state, _ = search.init(
        jax.random.uniform(key, (batch_size, 8)), centroids, key
    )
    advance = jax.jit(lambda state: jax.lax.scan(search.scan_update, state, length=100)[0])
    state = archive, emitter_state, key

    def step() -> None:
        nonlocal state
        state = jax.block_until_ready(advance(state))

    return measure_rates(step, 100 * batch_size, 5)


def step_physics(num_robots: int) -> list[float]:
    """Simulate episodes of random actions in MuJoCo Warp's deterministic mode, as `qd run` does."""
    import torch

    from mlscale.rl.qd.tasks.quadruped_episodes import ACTION_SCALE_RAD, EPISODE_STEPS
    from mlscale.rl.robots.backends import make_physics
    from mlscale.rl.robots.robot import load_default_robot

    robot = load_default_robot()
    physics = make_physics(robot, num_robots, "cuda", deterministic=True)
    actions_TN12 = torch.randn(EPISODE_STEPS, num_robots, 12, device="cuda").tanh()
    home_19 = torch.from_numpy(robot.home_19).float().cuda()
    targets_TN12 = home_19[7:] + ACTION_SCALE_RAD * actions_TN12
    all_N = torch.ones(num_robots, dtype=torch.bool, device="cuda")

    def run_episode() -> None:
        physics.reset(all_N, home_19, home_19.new_zeros(18))
        for targets_N12 in targets_TN12:
            physics.step(targets_N12)

    return measure_rates(run_episode, num_robots, 1)


def step_emulator(num_envs: int) -> list[float]:
    """Play Pong with random actions in ALE's vector environment, with a thread per core."""
    import numpy as np
    from ale_py.vector_env import AtariVectorEnv

    env = AtariVectorEnv("pong", num_envs, num_threads=len(os.sched_getaffinity(0)))
    env.reset(seed=0)
    rng = np.random.default_rng(0)
    return measure_rates(lambda: env.step(rng.integers(0, 6, num_envs)), 4 * num_envs, 100)


def train_masked_lm() -> list[float]:
    """Train a ModernBERT of the `high` scale in bfloat16, with compiled layers and no padding."""
    import torch
    from transformers import ModernBertConfig, ModernBertForMaskedLM

    num_layers, width, batch_size = (1, 48, 2) if IS_TINY else (12, 768, 256)
    special_ids = {f"{name}_token_id": 0 for name in ("pad", "bos", "eos", "cls", "sep")}
    config = ModernBertConfig(
        vocab_size=16_000,
        hidden_size=width,
        intermediate_size=width * 8 // 3,
        num_hidden_layers=num_layers,
        num_attention_heads=12,
        sparse_prediction=True,
        **special_ids,
    )
    model = ModernBertForMaskedLM(config).cuda()
    for layer in [] if IS_TINY else model.model.layers:
        layer.compile()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    ids = torch.randint(1, config.vocab_size, (batch_size, 256), device="cuda")
    labels = ids.masked_fill(torch.rand(ids.shape, device="cuda") > 0.3, -100)

    def step() -> None:
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(ids, labels=labels).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    return measure_rates(step, ids.numel(), 5)


def train_with_trl(model: str) -> list[float]:
    """Train a LoRA adapter for one epoch in bfloat16, evaluate it and save it."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    train, test = (
        Dataset.from_list(list(map(json.loads, Path(name).read_text().splitlines())))
        for name in ("chats.jsonl", "held_out.jsonl")
    )
    config = SFTConfig(
        str(OUT),
        num_train_epochs=1,
        per_device_train_batch_size=16,
        assistant_only_loss=True,
        gradient_checkpointing=False,
        bf16=True,
        model_init_kwargs={"dtype": "bfloat16"},
        report_to="none",
    )
    lora = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    trainer = SFTTrainer(model, config, train_dataset=train, eval_dataset=test, peft_config=lora)
    trainer.train()
    trainer.save_model()
    trainer.evaluate()
    return []


def quantize_with_llm_compressor(directory: str, scheme: str, device: str) -> list[float]:
    """Quantize and save a model. Only W4A16 is calibrated, with GPTQ."""
    import numpy as np
    from datasets import Dataset
    from llmcompressor import oneshot
    from llmcompressor.modifiers.quantization import GPTQModifier, QuantizationModifier
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(directory, dtype="auto", device_map=device)
    settings = {"targets": "Linear", "scheme": scheme, "ignore": ["lm_head"]}
    options = {"recipe": QuantizationModifier(**settings)}
    if scheme == "W4A16":
        ids = np.load("ids.npy").reshape(-1, SEQUENCE_LENGTH)[:NUM_CALIBRATION_SEQUENCES]
        columns = {"input_ids": ids.tolist(), "attention_mask": np.ones_like(ids).tolist()}
        options = {
            "recipe": GPTQModifier(**settings),
            "dataset": Dataset.from_dict(columns),
            "max_seq_length": SEQUENCE_LENGTH,
            "num_calibration_samples": NUM_CALIBRATION_SEQUENCES,
        }
    oneshot(model=model, processor=AutoTokenizer.from_pretrained(directory), **options)
    model.save_pretrained(OUT, save_compressed=True)
    return []
