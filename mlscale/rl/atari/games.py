"""The 57 Atari benchmark games, with their names and random, human and world record scores.

Imported by `--help`, so standard library only.
"""

from __future__ import annotations

import csv
import functools
import importlib.resources
import re
from dataclasses import dataclass

from mlscale.core.errors import UserError, make_unknown_name_error

REFERENCE_SCORE_SOURCES = {
    "random": "no-op-start random play, 30 minutes; google-deepmind/dqn_zoo atari_data.py "
    "(Video Pinball: 0, as in the Agent57 paper)",
    "human": "professional tester, 30-minute cap; google-deepmind/dqn_zoo atari_data.py",
    "record": "human world records of SABER (Toromanoff et al. 2019), as listed by DreamerV2",
}

GAME_LISTING_HINT = "run `mlscale atari games` to list the games"

ATARI_5_GAMES = ("battle_zone", "double_dunk", "name_this_game", "phoenix", "qbert")
"""Source: Aitchison et al. 2022, "Atari-5: Distilling the Arcade Learning Environment"."""

ATARI_100K_GAMES = (
    "alien", "amidar", "assault", "asterix", "bank_heist", "battle_zone", "boxing", "breakout",
    "chopper_command", "crazy_climber", "demon_attack", "freeway", "frostbite", "gopher", "hero",
    "jamesbond", "kangaroo", "krull", "kung_fu_master", "ms_pacman", "pong", "private_eye",
    "qbert", "road_runner", "seaquest", "up_n_down",
)  # fmt: skip
"""The games of the Atari 100k benchmark.

Source: Kaiser et al. 2020, "Model-Based Reinforcement Learning for Atari", table of the 26 games.
"""

RECORD_GAMES = ("assault", "up_n_down")
"""The games in which a bundled agent breaks the record, chosen because that is within reach."""

GAME_SETS = ("atari57", "atari100k", "atari5", "records")

# Display names that are not simply the title-cased ROM ID.
_DISPLAY_NAMES = {
    "hero": "H.E.R.O.",
    "jamesbond": "James Bond",
    "kung_fu_master": "Kung-Fu Master",
    "montezuma_revenge": "Montezuma's Revenge",
    "ms_pacman": "Ms. Pac-Man",
    "pitfall": "Pitfall!",
    "qbert": "Q*bert",
    "riverraid": "River Raid",
    "up_n_down": "Up'n Down",
    "wizard_of_wor": "Wizard of Wor",
    "yars_revenge": "Yars' Revenge",
}

# Spellings used in papers that do not normalize to the ROM ID.
_ALIASES = {
    "jamesbond007": "jamesbond",
    "montezuma": "montezuma_revenge",
    "robottank": "robotank",
    "upanddown": "up_n_down",
}

# ALE games outside the benchmark, listed to distinguish them from typos.
_OTHER_ROMS = frozenset(
    (
        "adventure",
        "air_raid",
        "atlantis2",
        "backgammon",
        "basic_math",
        "blackjack",
        "carnival",
        "casino",
        "combat",
        "crossbow",
        "darkchambers",
        "donkey_kong",
        "earthworld",
        "elevator_action",
        "entombed",
        "et",
        "flag_capture",
        "frogger",
        "galaxian",
        "hangman",
        "haunted_house",
        "human_cannonball",
        "journey_escape",
        "joust",
        "kaboom",
        "keystone_kapers",
        "king_kong",
        "klax",
        "koolaid",
        "laser_gates",
        "lost_luggage",
        "mario_bros",
        "maze_craze",
        "miniature_golf",
        "mr_do",
        "othello",
        "pacman",
        "pitfall2",
        "pooyan",
        "sir_lancelot",
        "space_war",
        "superman",
        "tetris",
        "tic_tac_toe_3d",
        "trondead",
        "turmoil",
        "video_checkers",
        "video_chess",
        "video_cube",
        "warlords",
        "word_zapper",
    )
)

_PREFIX = re.compile(r"^ALE/", re.IGNORECASE)
SUITE_PREFIX = re.compile(r"atari(?:\d+[km]?)?[_/:-](?=[a-z])", re.IGNORECASE)
"""The suite in task names such as DreamerV3's `atari_pong` and `atari100k_pong`."""
_SUFFIX = re.compile(r"(-ram)?(NoFrameskip|Deterministic)?-v\d+$", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Game:
    """One of the 57 Atari benchmark games.

    Attributes:
        rom_id: ALE ROM ID, e.g. `up_n_down`.
        ale_id: Gymnasium environment ID, e.g. `ALE/UpNDown-v5`.
        display_name: Human-readable name, e.g. `Up'n Down`.
        random: Raw score of a random policy.
        human: Raw score of the average human tester.
        record: Raw score of the human world record, or None if there is no registered record.
    """

    rom_id: str
    ale_id: str
    display_name: str
    random: float
    human: float
    record: float | None


@functools.cache
def get_benchmark_games() -> tuple[Game, ...]:
    """Return the 57 benchmark games, sorted by ROM ID."""
    return tuple(
        Game(
            rom_id=row["game"],
            ale_id=row["ale_id"],
            display_name=_get_display_name(row["game"]),
            random=float(row["random"]),
            human=float(row["human_average"]),
            record=float(row["human_world_record"]) if row["human_world_record"] else None,
        )
        for row in read_builtin_score_rows()
    )


@functools.cache
def read_builtin_score_rows() -> tuple[dict[str, str], ...]:
    """Read the rows of the built-in `data/scores.csv` as strings keyed by column name."""
    text = (importlib.resources.files(__package__) / "data" / "scores.csv").read_text("utf-8")
    return tuple(csv.DictReader(text.splitlines()))


def _get_display_name(rom_id: str) -> str:
    return _DISPLAY_NAMES.get(rom_id) or rom_id.replace("_", " ").title()


def canonicalize_name(name: str) -> str:
    """Reduce a game or agent name to lowercase letters and digits for matching.

    Environment prefixes and version suffixes (`ALE/`, `NoFrameskip-v4`) are stripped first.
    """
    bare = _SUFFIX.sub("", _PREFIX.sub("", name.strip()))
    return re.sub(r"[^a-z0-9]", "", bare.lower())


def _canonicalize_game(name: str) -> str:
    suite = SUITE_PREFIX.match(name := name.strip())
    return canonicalize_name(name[suite.end() :] if suite else name)


@functools.cache
def _index_games_by_name() -> dict[str, Game]:
    games = {game.rom_id: game for game in get_benchmark_games()}
    by_name = {
        canonicalize_name(name): game
        for game in games.values()
        for name in (game.rom_id, game.ale_id, game.display_name)
    }
    return by_name | {alias: games[rom_id] for alias, rom_id in _ALIASES.items()}


def is_benchmark_game(name: str) -> bool:
    """Return whether `name` refers to one of the 57 benchmark games."""
    return _canonicalize_game(name) in _index_games_by_name()


def is_non_benchmark_game(name: str) -> bool:
    """Return whether `name` refers to an Atari game outside the 57-game benchmark."""
    return _canonicalize_game(name) in {canonicalize_name(rom) for rom in _OTHER_ROMS}


def find_game(name: str) -> Game:
    """Look up a benchmark game by ROM ID, Gymnasium ID (any version) or display name.

    Raises:
        UserError: The game is unknown or is not part of the 57-game benchmark.
    """
    game = _index_games_by_name().get(_canonicalize_game(name))
    if game is not None:
        return game
    if is_non_benchmark_game(name):
        raise UserError(
            f"game {name!r} is not one of the 57 benchmark games",
            "remove it; there are no built-in random, human or world record scores for it",
        )
    choices = [game.rom_id for game in get_benchmark_games()]
    raise make_unknown_name_error("game", name, choices, listing=GAME_LISTING_HINT)


def parse_games(text: str) -> tuple[Game, ...]:
    """Parse comma-separated game names and sets (`all`, or one of `GAME_SETS`).

    Duplicates are dropped and the order is preserved.

    Raises:
        UserError: A name is unknown, or the list is empty.
    """
    chosen: dict[str, Game] = {}
    for name in filter(None, (part.strip() for part in text.split(","))):
        for game in _expand_game_set(name):
            chosen.setdefault(game.rom_id, game)
    if not chosen:
        raise UserError(
            "no games specified", f"pass {', '.join(GAME_SETS)} or game names; {GAME_LISTING_HINT}"
        )
    return tuple(chosen.values())


def _expand_game_set(name: str) -> tuple[Game, ...]:
    match canonicalize_name(name):
        case "atari57" | "all":
            return get_benchmark_games()
        case "atari100k":
            return tuple(find_game(rom_id) for rom_id in ATARI_100K_GAMES)
        case "atari5":
            return tuple(find_game(rom_id) for rom_id in ATARI_5_GAMES)
        case "records":
            return tuple(find_game(rom_id) for rom_id in RECORD_GAMES)
        case folded if folded.startswith("atari") and not SUITE_PREFIX.match(name):
            listing = f"available game sets: {', '.join(GAME_SETS)}"
            raise make_unknown_name_error("game set", name, GAME_SETS, listing=listing)
        case _:
            return (find_game(name),)
