"""Built-in and custom reference scores."""

from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari import records


def read_records_text(workdir: Path, text: str, name: str = "mine.csv") -> records.ReferenceScores:
    path = workdir / name
    path.write_text(text, encoding="utf-8")
    return records.read_reference_file(path)


def test_builtin_reference_has_56_records_and_cites_source() -> None:
    reference = records.load_builtin_reference("saber-2019")
    assert reference.name == "saber-2019"
    assert (len(reference.random), len(reference.human), len(reference.record)) == (57, 57, 56)
    assert "surround" not in reference.record
    assert reference.record["video_pinball"] == 89218328.0
    assert "SABER (Toromanoff et al. 2019)" in reference.source


def test_builtin_reference_suggests_close_match_for_unknown_list() -> None:
    with pytest.raises(UserError, match=r"^unknown record list 'saber2019'$") as caught:
        records.load_builtin_reference("saber2019")
    assert caught.value.hint == "did you mean 'saber-2019'? record lists: saber-2019"


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("game,record\nPong,20\nBreakout,864\n", "mine.csv"),
        ("Game\tWorld Record\nPong\t20\nBreakout\t864\n", "mine.tsv"),
        ('[{"game": "Pong", "record": 20}, {"game": "Breakout", "record": 864}]', "mine.json"),
        ('{"Pong": 20, "Breakout": 864}', "mine.json"),
    ],
)
def test_read_reference_file_accepts_csv_tsv_and_json(tmp_path: Path, text: str, name: str) -> None:
    reference = read_records_text(tmp_path, text, name)
    builtin = records.load_builtin_reference()
    assert reference.name == str(tmp_path / name)
    assert reference.record == {"pong": 20.0, "breakout": 864.0}
    assert (reference.random, reference.human) == (builtin.random, builtin.human)
    assert reference.source.startswith(f"record: {tmp_path / name} (2 games); random: no-op-start")


def test_read_reference_file_overrides_random_and_human_scores(tmp_path: Path) -> None:
    reference = read_records_text(
        tmp_path, "game,record,random,human\nalien,9000,100,\nqbert,,,20000\n"
    )
    builtin = records.load_builtin_reference()
    assert reference.record == {"alien": 9000.0}
    assert reference.random == {**builtin.random, "alien": 100.0}
    assert reference.human == {**builtin.human, "qbert": 20000.0}
    assert f"human: {tmp_path / 'mine.csv'} (1 games), else" in reference.source


def test_read_reference_file_round_trips_builtin_table() -> None:
    path = Path(records.__file__).parent / "data" / "scores.csv"
    builtin, reread = records.load_builtin_reference(), records.read_reference_file(path)
    assert reread.record == builtin.record
    assert (reread.random, reread.human) == (builtin.random, builtin.human)


@pytest.mark.parametrize(
    ("text", "message", "hint"),
    [
        ("", " is empty", None),
        ("game,record\n", ": no world records found", "game,record[,random][,human]"),
        ("game,points\npong,21\n", ": missing column 'record'", "columns found: game, points"),
        ("game,recrod\npong,21\n", "'recrod'", "'record'"),
        (
            "game,record\npong,21\npnog,21\n",
            ", line 3: unknown game 'pnog'",
            "did you mean 'pong'?",
        ),
        (
            "game,record\npong,21\n\nPong,20\n",
            ", line 4: duplicate game 'pong', first listed in line 2",
            None,
        ),
        ("game,record\npong,many\n", "'many'", None),
        ("game,record\npong,inf\n", ", line 2: record score must be finite", None),
        (
            "game,record\nbreakout,864\npong,-21\n",
            ", line 3: record score -21 for 'pong' must exceed the random score -20.7",
            "raw game scores",
        ),
        (
            "game,record,human\npong,21,-20.7\n",
            ", line 2: human score -20.7 for 'pong' must exceed the random score -20.7",
            "raw game scores",
        ),
    ],
)
def test_read_reference_file_rejects_malformed_table(
    tmp_path: Path, text: str, message: str, hint: str | None
) -> None:
    with pytest.raises(UserError) as caught:
        read_records_text(tmp_path, text)
    assert caught.value.message.startswith(str(tmp_path / "mine.csv"))
    assert message in caught.value.message
    assert hint is None or hint in str(caught.value.hint)


@pytest.mark.parametrize("text", ["3", "[1]", '"pong"'])
def test_read_reference_file_rejects_non_table_json(tmp_path: Path, text: str) -> None:
    with pytest.raises(UserError, match=r"mine.json.*(table|object)"):
        read_records_text(tmp_path, text, "mine.json")


def test_read_reference_file_reports_json_entry_number(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"mine.json, entry 2: unknown game 'x'$"):
        read_records_text(
            tmp_path, '[{"game": "pong", "record": 21}, {"game": "x", "record": 1}]', "mine.json"
        )
