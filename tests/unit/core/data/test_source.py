"""Content hashes and provenance records of datasets."""

import dataclasses
import hashlib
import json

import numpy as np

from mlscale.core.data.source import DataSource, hash_arrays, hash_texts


def test_hash_arrays_and_texts_match_reference_digests() -> None:
    array = np.array([[1, 2], [3, 4]], np.uint8)
    expected = hashlib.sha256(b"|u1(2, 2)\1\2\3\4").hexdigest()
    assert hash_arrays([array]) == expected
    assert hash_texts(["a", "b"]) == hashlib.sha256(b"a\nb\n").hexdigest()


def test_hash_arrays_ignores_memory_layout_and_byte_order() -> None:
    array = np.arange(12, dtype="<i4").reshape(3, 4)
    for same in (np.asfortranarray(array), array.astype(">i4"), np.repeat(array, 2, 0)[::2]):
        assert hash_arrays([same]) == hash_arrays([array])


def test_hash_arrays_depends_on_values_shape_dtype_and_boundaries() -> None:
    array = np.arange(12, dtype=np.uint8)
    others = [
        [array[::-1]],
        [array.reshape(3, 4)],
        [array.astype(np.int16)],
        [array[:5], array[5:]],
        [array, np.empty((0, 2), np.uint8)],
    ]
    hashes = {hash_arrays(arrays) for arrays in [[array], *others]}
    assert len(hashes) == 6


def test_data_source_serializes_to_json_and_summary_line() -> None:
    source = DataSource(
        name="set",
        origin="folder x",
        version="",
        license="MIT",
        sha256="0123456789abcdef",
        hashed="all",
    )
    assert json.loads(json.dumps(source.to_json()))["license"] == "MIT"
    assert source.format_summary() == "data: set from folder x, sha256 0123456789ab"
    named_after_origin = dataclasses.replace(source, name="a.txt", origin="a.txt")
    assert named_after_origin.format_summary() == "data: a.txt, sha256 0123456789ab"
