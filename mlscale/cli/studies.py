"""The studies by name: what configures them, what runs them, what draws their result.

Everything is named by text and imported when it is used, so that `--help` stays light and
`mlscale runs resume` can run any study again from its directory.
"""

from __future__ import annotations

import gc
import importlib
from dataclasses import dataclass
from typing import Any

from mlscale.core.errors import UserError


@dataclass(frozen=True, slots=True, kw_only=True)
class Study:
    """One runnable study.

    Args:
        name: Its name in results and run directories, as in "atari.eval".
        config: "module:Class" of its configuration.
        run: "module:function" taking (config, run) and returning a Result.
        render: "module:function" taking (document, console) and drawing the result.
        prepare: "module:function" taking the config, called before `run` is imported; or "".
        keeps_run: Whether it writes a run directory when no --out is given.
        leads: Whether processes that torchrun starts share one run, which rank 0 leads.
        curves: Of a training run, the logged numbers that its page shows first.
        then: What to do with what was trained: commands, with RUN for the run's directory.
    """

    name: str
    config: str
    run: str
    render: str
    prepare: str = ""
    keeps_run: bool = True
    leads: bool = False
    curves: tuple[str, ...] = ()
    then: tuple[str, ...] = ()


def load(reference: str) -> Any:
    """Return the object named "module:attribute".

    Libraries make a million objects that stay. Looking for garbage among them, again and again,
    would take a tenth of the time of their import.
    """
    module, _, attribute = reference.partition(":")
    collects = gc.isenabled()
    gc.disable()
    try:
        return getattr(importlib.import_module(module), attribute)
    finally:
        if collects:
            gc.enable()


def find_study(name: str) -> Study:
    """Return the study called `name`.

    Raises:
        UserError: This version has no such study.
    """
    for study in STUDIES:
        if study.name == name:
            return study
    raise UserError(
        f"this mlscale has no study {name!r}",
        f"studies: {', '.join(study.name for study in STUDIES)}",
    )


STUDIES = (
    Study(
        name="atari.games",
        config="mlscale.rl.atari.config:GamesConfig",
        run="mlscale.rl.atari.listings:run_games",
        render="mlscale.cli.atari_tables:draw_games",
        keeps_run=False,
    ),
    Study(
        name="atari.agents",
        config="mlscale.rl.atari.config:AgentsConfig",
        run="mlscale.rl.atari.listings:run_agents",
        render="mlscale.cli.atari_tables:draw_agents",
        keeps_run=False,
    ),
    Study(
        name="atari.score",
        config="mlscale.rl.atari.config:ScoreConfig",
        run="mlscale.rl.atari.compare:run_score",
        render="mlscale.cli.atari_tables:draw_score",
    ),
    Study(
        name="atari.compare",
        config="mlscale.rl.atari.config:CompareConfig",
        run="mlscale.rl.atari.compare:run_compare",
        render="mlscale.cli.atari_tables:draw_compare",
    ),
    Study(
        name="atari.eval",
        config="mlscale.rl.atari.config:EvalConfig",
        run="mlscale.rl.atari.evaluate:run",
        render="mlscale.cli.atari_tables:draw_eval",
    ),
    Study(
        name="atari.watch",
        config="mlscale.rl.atari.config:WatchConfig",
        run="mlscale.rl.atari.watch:run",
        render="mlscale.cli.rl_tables:draw_watch",
    ),
    Study(
        name="atari.train",
        config="mlscale.rl.dqn.atari.config:AtariTrainConfig",
        run="mlscale.rl.dqn.atari.train:run",
        render="mlscale.cli.rl_tables:draw_atari_train",
        curves=("return", "loss"),
        then=("mlscale atari eval --ckpt RUN", "mlscale atari watch --ckpt RUN"),
    ),
    Study(
        name="atari.study",
        config="mlscale.rl.dqn.atari.study.config:AtariStudyConfig",
        run="mlscale.rl.dqn.atari.study.run:run",
        render="mlscale.cli.rl_tables:draw_atari_study",
    ),
    Study(
        name="rl.train",
        config="mlscale.rl.dqn.config:TrainConfig",
        run="mlscale.rl.dqn.train:run",
        render="mlscale.cli.rl_tables:draw_train",
        curves=("return", "loss"),
        then=("mlscale rl eval RUN", "mlscale rl watch RUN"),
    ),
    Study(
        name="rl.eval",
        config="mlscale.rl.dqn.config:EvalConfig",
        run="mlscale.rl.dqn.evaluate:run",
        render="mlscale.cli.rl_tables:draw_eval",
    ),
    Study(
        name="rl.watch",
        config="mlscale.rl.dqn.config:WatchConfig",
        run="mlscale.rl.dqn.watch:run",
        render="mlscale.cli.rl_tables:draw_watch",
    ),
    Study(
        name="rl.explore",
        config="mlscale.rl.dqn.config:ExplorationConfig",
        run="mlscale.rl.dqn.explore:run",
        render="mlscale.cli.rl_tables:draw_explore",
    ),
    Study(
        name="rl.study",
        config="mlscale.rl.dqn.config:StudyConfig",
        run="mlscale.rl.dqn.study.run:run",
        render="mlscale.cli.rl_tables:draw_study",
    ),
    Study(
        name="qd.run",
        config="mlscale.rl.qd.config:RunConfig",
        run="mlscale.rl.qd.run:run",
        render="mlscale.cli.qd:draw_run",
    ),
    Study(
        name="qd.study",
        config="mlscale.rl.qd.config:StudyConfig",
        run="mlscale.rl.qd.study.run:run",
        render="mlscale.cli.qd:draw_study",
    ),
    Study(
        name="walk.train",
        config="mlscale.rl.walk.config:TrainConfig",
        run="mlscale.rl.walk.train:run",
        render="mlscale.cli.walk:draw_train",
    ),
    Study(
        name="walk.eval",
        config="mlscale.rl.walk.config:EvalConfig",
        run="mlscale.rl.walk.evaluate:run",
        render="mlscale.cli.walk:draw_eval",
    ),
    Study(
        name="walk.watch",
        config="mlscale.rl.walk.config:WatchConfig",
        run="mlscale.rl.walk.watch:run",
        render="mlscale.cli.walk:draw_watch",
    ),
    Study(
        name="walk.export",
        config="mlscale.rl.walk.config:ExportConfig",
        run="mlscale.rl.walk.export:run",
        render="mlscale.cli.walk:draw_export",
    ),
    Study(
        name="walk.study",
        config="mlscale.rl.walk.config:StudyConfig",
        run="mlscale.rl.walk.study.run:run",
        render="mlscale.cli.walk:draw_study",
    ),
    Study(
        name="decentral.train",
        config="mlscale.decentral.training.config:TrainConfig",
        run="mlscale.decentral.training.run:run",
        render="mlscale.cli.decentral_tables:draw_train",
        prepare="mlscale.cli.decentral:prepare_train",
        leads=True,
        curves=("accuracy", "test_loss", "train_loss", "disagreement"),
        then=("mlscale decentral report RUN",),
    ),
    Study(
        name="decentral.bench",
        config="mlscale.decentral.bench.config:BenchConfig",
        run="mlscale.decentral.bench.run:run",
        render="mlscale.cli.decentral_tables:draw_bench",
    ),
    Study(
        name="decentral.report",
        config="mlscale.decentral.bench.config:ReportConfig",
        run="mlscale.decentral.bench.stored:run",
        render="mlscale.cli.decentral_tables:draw_bench",
    ),
    Study(
        name="decentral.graphs",
        config="mlscale.decentral.graphs.config:GraphsConfig",
        run="mlscale.decentral.graphs.run:run",
        render="mlscale.cli.decentral_tables:draw_graphs",
        keeps_run=False,
    ),
    Study(  # the same listing, asked for with its drawings
        name="decentral.drawings",
        config="mlscale.decentral.graphs.config:GraphsConfig",
        run="mlscale.decentral.graphs.run:run",
        render="mlscale.cli.decentral_tables:draw_graphs",
    ),
    Study(
        name="decentral.plan",
        config="mlscale.decentral.plan.config:PlanConfig",
        run="mlscale.decentral.plan.run:run",
        render="mlscale.cli.decentral_tables:draw_plan",
        keeps_run=False,
    ),
    Study(
        name="batch.train",
        config="mlscale.batching.config:TrainConfig",
        run="mlscale.batching.training.run:run",
        render="mlscale.cli.batch:draw_train",
        curves=("test_loss", "accuracy", "batch", "noise_scale"),
    ),
    Study(
        name="batch.probe",
        config="mlscale.batching.config:ProbeConfig",
        run="mlscale.batching.probe.run:run",
        render="mlscale.cli.batch:draw_probe",
    ),
    Study(
        name="batch.study",
        config="mlscale.batching.config:StudyConfig",
        run="mlscale.batching.study.run:run",
        render="mlscale.cli.batch:draw_study",
    ),
    Study(
        name="interlock.train",
        config="mlscale.interlock.config:TrainConfig",
        run="mlscale.interlock.training.run:run",
        render="mlscale.cli.interlock:draw_train",
        leads=True,
    ),
    Study(
        name="interlock.bench",
        config="mlscale.interlock.config:BenchConfig",
        run="mlscale.interlock.bench.run:run",
        render="mlscale.cli.interlock:draw_bench",
    ),
    Study(
        name="interlock.plan",
        config="mlscale.interlock.config:PlanConfig",
        run="mlscale.interlock.plan.run:run",
        render="mlscale.cli.interlock:draw_plan",
        keeps_run=False,
    ),
    Study(
        name="quant.probe",
        config="mlscale.quant.probe.config:ProbeConfig",
        run="mlscale.quant.probe.run:run",
        render="mlscale.cli.quant_probe_tables:draw_probe",
    ),
    Study(
        name="quant.quantize",
        config="mlscale.quant.quantize.config:QuantizeConfig",
        run="mlscale.quant.quantize.run:run",
        render="mlscale.cli.quant_tables:draw_quantize",
    ),
    Study(
        name="quant.diff",
        config="mlscale.quant.diff.config:DiffConfig",
        run="mlscale.quant.diff.run:run",
        render="mlscale.cli.quant_tables:draw_diff",
        keeps_run=False,
    ),
    Study(
        name="quant.recipe",
        config="mlscale.quant.recipe.config:RecipeConfig",
        run="mlscale.quant.recipe.run:run",
        render="mlscale.cli.quant_recipe_tables:draw_recipe",
    ),
    Study(  # the same grid, asked for what it would take
        name="quant.recipe_plan",
        config="mlscale.quant.recipe.config:RecipeConfig",
        run="mlscale.quant.recipe.plan:run",
        render="mlscale.cli.quant_recipe_tables:draw_plan",
        keeps_run=False,
    ),
    Study(
        name="tokenize.train",
        config="mlscale.tokenize.train.config:TrainConfig",
        run="mlscale.tokenize.train.run:run",
        render="mlscale.cli.tokenize_tables:draw_train",
    ),
    Study(
        name="tokenize.export",
        config="mlscale.tokenize.tokenizer.export_config:ExportConfig",
        run="mlscale.tokenize.tokenizer.export:run",
        render="mlscale.cli.tokenize_tables:draw_export",
        keeps_run=False,
    ),
    Study(
        name="tokenize.eval",
        config="mlscale.tokenize.evaluation.config:EvalConfig",
        run="mlscale.tokenize.evaluation.run:run",
        render="mlscale.cli.tokenize_tables:draw_eval",
        keeps_run=False,
    ),
    Study(
        name="tokenize.compare",
        config="mlscale.tokenize.compare.config:CompareConfig",
        run="mlscale.tokenize.compare.run:run",
        render="mlscale.cli.tokenize_tables:draw_compare",
    ),
    Study(
        name="tokenize.encode",
        config="mlscale.tokenize.encoding.config:EncodeConfig",
        run="mlscale.tokenize.encoding.run:run",
        render="mlscale.cli.tokenize_tables:draw_encode",
    ),
    Study(
        name="pretrain.run",
        config="mlscale.pretrain.training.config:RunConfig",
        run="mlscale.pretrain.training.run:run",
        render="mlscale.cli.pretrain_tables:draw_run",
        leads=True,
        curves=("loss", "validation_nll_per_char", "accuracy"),
        then=("mlscale pretrain finetune RUN", "mlscale pretrain fill un[MASK]able --ckpt RUN"),
    ),
    Study(
        name="pretrain.fill",
        config="mlscale.pretrain.predict.config:FillConfig",
        run="mlscale.pretrain.predict.fill:run",
        render="mlscale.cli.pretrain_tables:draw_fill",
        keeps_run=False,
    ),
    Study(
        name="pretrain.predict",
        config="mlscale.pretrain.predict.config:PredictConfig",
        run="mlscale.pretrain.predict.run:run",
        render="mlscale.cli.pretrain_tables:draw_predict",
        keeps_run=False,
    ),
    Study(
        name="pretrain.finetune",
        config="mlscale.pretrain.finetune.config:FinetuneConfig",
        run="mlscale.pretrain.finetune.run:run",
        render="mlscale.cli.pretrain_tables:draw_finetune",
    ),
    Study(
        name="pretrain.study",
        config="mlscale.pretrain.study.config:StudyConfig",
        run="mlscale.pretrain.study.run:run",
        render="mlscale.cli.pretrain_tables:draw_study",
    ),
    Study(  # the same grid, asked for what it would take
        name="pretrain.study_plan",
        config="mlscale.pretrain.study.config:StudyConfig",
        run="mlscale.pretrain.study.plan:run",
        render="mlscale.cli.pretrain_tables:draw_plan",
        keeps_run=False,
    ),
    Study(
        name="runs.list",
        config="mlscale.cli.runs:ListConfig",
        run="mlscale.cli.runs:run_list",
        render="mlscale.cli.runs:draw_list",
        keeps_run=False,
    ),
    Study(
        name="runs.compare",
        config="mlscale.cli.runs:CompareConfig",
        run="mlscale.cli.runs:run_compare",
        render="mlscale.cli.runs:draw_compare",
    ),
    Study(
        name="doctor",
        config="mlscale.cli.doctor:DoctorConfig",
        run="mlscale.cli.doctor:run",
        render="mlscale.cli.doctor:draw",
        keeps_run=False,
    ),
)
