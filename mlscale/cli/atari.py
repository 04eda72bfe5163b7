"""`mlscale atari`: train, evaluate and score Atari agents against human world records."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import typer
from typer.core import TyperGroup

from mlscale.cli.execute import execute
from mlscale.cli.options import Common, takes
from mlscale.cli.render import TerminalReporter
from mlscale.core.errors import UserError
from mlscale.rl.atari.config import (
    EVAL_PRESETS,
    AgentsConfig,
    CompareConfig,
    EvalConfig,
    GamesConfig,
    ScoreConfig,
    WatchConfig,
)
from mlscale.rl.atari.games import find_game
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS, usual_preset
from mlscale.rl.dqn.atari.study.config import (
    STUDY_PRESETS,
    AtariStudyConfig,
    usual_study_preset,
)
from mlscale.rl.dqn.atari.study.stored import runs_by_game

if TYPE_CHECKING:
    from pathlib import Path

PLURALS = {"--game": "--games", "--agent": "--agents"}


class AtariGroup(TyperGroup):
    """The commands; `train` with several games, agents or seeds is `study`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the name of the command that arguments ask for, the command, and its arguments."""
        parts = [argument.partition("=") for argument in args[1:]]
        if args[0] == "train" and any(flag in {*PLURALS.values(), "--seeds"} for flag, *_ in parts):
            args = ["study", *(PLURALS.get(flag, flag) + "".join(rest) for flag, *rest in parts)]
        return super().resolve_command(ctx, args)


app = typer.Typer(cls=AtariGroup, no_args_is_help=True, rich_markup_mode=None)


@app.command("games")
@takes(GamesConfig)
def games(config: GamesConfig, common: Common) -> None:
    """List the 57 games with their random, average-human and world-record scores."""
    execute("atari.games", config, common)


@app.command("agents")
@takes(AgentsConfig)
def agents(config: AgentsConfig, common: Common) -> None:
    """List the agents that can be played and the published score tables."""
    execute("atari.agents", config, common)


@app.command("score")
@takes(ScoreConfig)
def score(config: ScoreConfig, common: Common) -> None:
    """Score a table of your own: agent,game,seed,score rows, or games by agents."""
    execute("atari.score", config, common, name=config.file.stem)


@app.command("compare")
@takes(CompareConfig)
def compare(config: CompareConfig, common: Common) -> None:
    """Set published agents, score tables and evaluations side by side."""
    execute("atari.compare", config, common, name="-".join(config.agents))


@app.command("train")
@takes(AtariTrainConfig, TRAIN_PRESETS, usual_preset)
def train(config: AtariTrainConfig, common: Common) -> None:
    """Train an agent on a game; with --games or --seeds this is `study`."""
    execute("atari.train", config, common, name=f"{config.agent}-{config.game}")


@app.command("study")
@takes(AtariStudyConfig, STUDY_PRESETS, usual_study_preset)
def study(config: AtariStudyConfig, common: Common) -> None:
    """Train agents on several games with several seeds, and set them side by side."""
    execute("atari.study", config, common, name=f"{'-'.join(config.agents)}-{config.games}")


@app.command("eval")
@takes(EvalConfig, EVAL_PRESETS)
def evaluate(config: EvalConfig, common: Common) -> None:
    """Play real episodes with an agent and score them."""
    name = config.agent or config.ckpt[0].name
    ckpt: list[Path] = []
    for path in config.ckpt:
        runs = runs_by_game(path)
        ckpt += [path] if runs is None else _said(list(runs.values()), path, common)
    execute("atari.eval", dataclasses.replace(config, ckpt=tuple(ckpt)), common, name=name)


@app.command("watch")
@takes(WatchConfig)
def watch(config: WatchConfig, common: Common) -> None:
    """Film an episode that an agent plays."""
    player = config.agent or (config.ckpt.name if config.ckpt else "")
    runs = runs_by_game(config.ckpt) if config.ckpt else None
    if config.ckpt and runs:
        only = min(runs) if len(runs) == 1 else ""
        game = find_game(config.game).rom_id if config.game else only
        if game not in runs:
            raise UserError(
                f"{config.ckpt} has runs on {', '.join(runs)}",
                f"choose one of these games, as in --game {min(runs)}",
            )
        (ckpt,) = _said([runs[game]], config.ckpt, common)
        config = dataclasses.replace(config, ckpt=ckpt)
    execute("atari.watch", config, common, name=f"{player}-{config.game}")


def _said(runs: list[Path], study: Path, common: Common) -> list[Path]:
    """Return the training runs that play for a study, after saying so."""
    reporter = TerminalReporter(quiet=common.quiet, plain=common.json)
    reporter.note(f"{study} is a study; of its first seed: {', '.join(map(str, runs))}")
    return runs
