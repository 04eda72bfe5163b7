"""The 57 benchmark games and fuzzy matching of their names."""

import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.rl.atari import games
from mlscale.rl.atari.published import find_published_agent, get_published_scores

LISTING = "run `mlscale atari games` to list the games"


def get_spellings(game: games.Game) -> list[str]:
    camel = game.ale_id.removeprefix("ALE/").removesuffix("-v5")
    return [
        game.rom_id,
        game.ale_id,
        game.display_name,
        camel,
        game.ale_id.lower(),
        game.rom_id.upper(),
        game.rom_id.replace("_", " "),
        f"{camel}NoFrameskip-v4",
        f"{camel}Deterministic-v4",
        f"{camel}-ramDeterministic-v0",
        f"{camel}-v0",
        f"  {game.display_name} ",
    ]


def test_benchmark_has_57_games_and_only_surround_lacks_record() -> None:
    all_games = games.get_benchmark_games()
    assert len({game.rom_id for game in all_games}) == 57
    assert [game.rom_id for game in all_games if game.record is None] == ["surround"]
    assert all(game.human > game.random for game in all_games)
    assert all(game.record > game.random for game in all_games if game.record is not None)


def test_find_game_returns_builtin_reference_scores() -> None:
    assert games.find_game("jamesbond") == games.Game(
        "jamesbond", "ALE/Jamesbond-v5", "James Bond", 29.0, 302.8, 45550.0
    )
    assert games.find_game("video_pinball").random == 0.0


@pytest.mark.parametrize("game", games.get_benchmark_games(), ids=lambda game: game.rom_id)
def test_find_game_accepts_every_spelling(game: games.Game) -> None:
    for name in get_spellings(game):
        assert games.find_game(name) is game
        assert games.canonicalize_name(games.canonicalize_name(name)) == games.canonicalize_name(
            name
        )


@given(st.text())
def test_canonicalize_name_is_idempotent(name: str) -> None:
    assert games.canonicalize_name(games.canonicalize_name(name)) == games.canonicalize_name(name)


@pytest.mark.parametrize(
    ("name", "rom_id"),
    [
        ("Up'n Down", "up_n_down"),
        ("Up\u2019n Down", "up_n_down"),
        ("Up and Down", "up_n_down"),
        ("Q*Bert", "qbert"),
        ("H.E.R.O.", "hero"),
        ("JamesBond", "jamesbond"),
        ("James Bond 007", "jamesbond"),
        ("Stargunner", "star_gunner"),
        ("Robot Tank", "robotank"),
        ("Battlezone", "battle_zone"),
        ("Beamrider", "beam_rider"),
        ("Yars' Revenge", "yars_revenge"),
        ("Ms. Pac-Man", "ms_pacman"),
        ("Montezuma's Revenge", "montezuma_revenge"),
        ("montezuma", "montezuma_revenge"),
        ("Kung-Fu Master", "kung_fu_master"),
        ("River Raid", "riverraid"),
        ("RiverRaid", "riverraid"),
        ("Private Eye", "private_eye"),
        ("Pitfall!", "pitfall"),
        ("Wizard Of Wor", "wizard_of_wor"),
    ],
)
def test_find_game_accepts_names_used_in_papers(name: str, rom_id: str) -> None:
    assert games.find_game(name).rom_id == rom_id
    assert games.is_benchmark_game(name)


def test_game_rom_ids_match_ale() -> None:
    roms = pytest.importorskip("ale_py.roms")
    benchmark_ids = {game.rom_id for game in games.get_benchmark_games()}
    assert benchmark_ids <= set(roms.get_all_rom_ids())
    assert set(roms.get_all_rom_ids()) - benchmark_ids == games._OTHER_ROMS


def test_find_game_suggests_close_match_for_typo() -> None:
    with pytest.raises(UserError, match=r"^unknown game 'Brekout'$") as caught:
        games.find_game("Brekout")
    assert caught.value.hint == f"did you mean 'breakout'? {LISTING}"


def test_find_game_points_to_listing_without_close_match() -> None:
    with pytest.raises(UserError, match=r"^unknown game '12345'$") as caught:
        games.find_game("12345")
    assert caught.value.hint == LISTING


def test_find_game_rejects_non_benchmark_game_without_suggestion() -> None:
    with pytest.raises(
        UserError, match=r"^game 'ALE/MarioBros-v5' is not one of the 57 benchmark games$"
    ) as caught:
        games.find_game("ALE/MarioBros-v5")
    assert "did you mean" not in str(caught.value.hint)


@pytest.mark.parametrize(
    ("text", "rom_ids"),
    [
        ("pong,breakout", ["pong", "breakout"]),
        (" Pong , ALE/Pong-v5,, breakout,PONG", ["pong", "breakout"]),
        ("atari5", ["battle_zone", "double_dunk", "name_this_game", "phoenix", "qbert"]),
        ("qbert,Atari-5", ["qbert", "battle_zone", "double_dunk", "name_this_game", "phoenix"]),
    ],
)
def test_parse_games_preserves_order_and_drops_duplicates(text: str, rom_ids: list[str]) -> None:
    assert [game.rom_id for game in games.parse_games(text)] == rom_ids


def test_parse_games_expands_named_game_sets() -> None:
    assert games.parse_games("atari57") == games.get_benchmark_games()
    atari100k = [game.rom_id for game in games.parse_games("Atari-100k")]
    assert len(atari100k) == 26
    # The paper that introduced the benchmark reports 36 games, including these.
    assert set(atari100k) <= set(get_published_scores(find_published_agent("simple")))
    with pytest.raises(UserError, match=r"^unknown game set 'atari100'$") as caught:
        games.parse_games("atari100")
    assert (
        caught.value.hint
        == "did you mean 'atari100k'? available game sets: atari57, atari100k, atari5, records"
    )


@pytest.mark.parametrize("text", ["", " ", ",,"])
def test_parse_games_rejects_empty_list(text: str) -> None:
    with pytest.raises(UserError, match=r"^no games specified$") as caught:
        games.parse_games(text)
    assert caught.value.hint == f"pass atari57, atari100k, atari5, records or game names; {LISTING}"


def test_game_metadata_modules_do_not_import_numpy() -> None:
    code = (
        "import sys; from mlscale.rl.atari import games, published, records; "
        "from mlscale.core.report import exports; "
        "records.load_builtin_reference(); published.load_published_agents(); "
        "sys.exit('numpy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
