"""The bundled calibration texts. `data/LICENSE.txt` gives their sources and licenses.

Quality gates compare results by the hash of their text, so editing a file invalidates the baselines
of users.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from mlscale.core.data.source import DataSource

DATA_DIR = Path(__file__).parent / "data"
PYTHON_VERSION = "3.14.8"
"""The release from which the texts were taken."""


def load_default_text() -> tuple[str, DataSource]:
    """Return shuffled paragraphs of English prose, and their source."""
    return _load("prose.txt", "prose from the Python language reference", "PSF-2.0")


def load_mixed_text() -> tuple[str, DataSource]:
    """Return alternating passages of descriptions, documentation, licenses and code, for GPTQ.

    GPTQ fits the domain of its calibration text, so this one mixes several domains, and shares no
    source with the default text, on which the result is evaluated.
    """
    name = "mixed prose and code from Python and scikit-learn"
    return _load("mixed.txt", name, "PSF-2.0 AND BSD-3-Clause AND MIT AND Zlib")


def _load(file: str, name: str, license_name: str) -> tuple[str, DataSource]:
    content = (DATA_DIR / file).read_bytes()
    source = DataSource(
        name=name,
        origin="a bundled excerpt of Python",
        version=PYTHON_VERSION,
        license=license_name,
        sha256=hashlib.sha256(content).hexdigest(),
        hashed="the text in UTF-8",
    )
    return content.decode(), source
