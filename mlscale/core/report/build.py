"""From a report's blocks to one HTML file that needs nothing but a browser."""

from __future__ import annotations

import base64
import hashlib
import re
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import jinja2
from markupsafe import Markup

from mlscale.core import environment
from mlscale.core.config import to_dict
from mlscale.core.files import to_json
from mlscale.core.report.assets import read_asset
from mlscale.core.report.blocks import Block, Card, Facts, Report, Section, SortableTable
from mlscale.core.report.exports import export
from mlscale.core.results import clean
from mlscale.core.safe_text import visible

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.results import Result
    from mlscale.core.runs import Run


def report_on(
    run: Run,
    result: Result,
    *,
    title: str,
    cards: tuple[Card, ...] = (),
    sections: tuple[Section, ...] = (),
) -> Report:
    """Return the report of a run: the study's own blocks between what every run can tell."""
    config = to_dict(run.config)
    made_with = environment.describe(str(config.get("device", "cpu")))
    facts = {
        "study": result.study,
        "seed": str(config.get("seed", "")),
        "date": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "versions": _versions(made_with),
        "command": str(made_with["command"]),
    }
    return Report(
        title=title,
        status=result.status,
        facts=Facts({name: text for name, text in facts.items() if text}),
        notes=tuple(dict.fromkeys((*run.notes, *result.notes))),
        cards=cards,
        sections=sections,
        details={"config": config, "protocol": result.protocol, "environment": made_with},
    )


def write_page(run: Run, report: Report) -> None:
    """Write `report.html`, and its tables as CSV, Markdown and LaTeX to the folder `tables`."""
    run.write("report.html", render(report))
    numbers: Counter[str] = Counter()
    for section in report.sections:
        for block in section.blocks:
            if isinstance(block, SortableTable):
                slug = re.sub(r"[^a-z0-9]+", "_", section.title.lower()).strip("_")
                name = section.export_name or slug or "table"
                numbers[name] += 1
                name += f"_{numbers[name]}" if numbers[name] > 1 else ""
                for ending, text in export(block).items():
                    run.write(f"tables/{name}.{ending}", text)


def render(report: Report) -> str:
    """Return the report as one HTML document: no network, no other files."""
    script = read_asset(__package__, "report.js")
    template = jinja2.Environment(
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_shown,
        trim_blocks=True,
        lstrip_blocks=True,
    ).from_string(read_asset(__package__, "report.html.jinja"))
    template.globals.update(
        data_uri=_data_uri,
        kind_of=_kind_of,
        json=lambda document: to_json(clean(document)),
        script_data=_script_data,
    )
    scripts = [script, *(widget.script for widget in report.widgets)]
    styles = [read_asset(__package__, "report.css"), *(widget.style for widget in report.widgets)]
    return template.render(
        report=report,
        style=Markup("\n".join(styles)),  # noqa: S704 - our own files
        scripts=[Markup(one) for one in scripts],  # noqa: S704 - our own files
        script_hashes=" ".join(f"'{_hash(one)}'" for one in scripts),
    )


def _shown(value: Any) -> Any:
    """Return what the page shows of a value: text with its control characters escaped."""
    is_text = isinstance(value, str) and not isinstance(value, Markup)
    return visible(value, keep="\n\t") if is_text else value


def _kind_of(block: Block) -> str:
    return type(block).__name__


def _data_uri(svg: str) -> str:
    """Return an SVG as an image's address: as an image it can neither run scripts nor fetch."""
    return f"data:image/svg+xml;base64,{base64.b64encode(svg.encode()).decode()}"


def _script_data(values: Mapping[str, Any]) -> Markup:
    """Return JSON for a script element, which nothing in it can close."""
    return Markup(to_json(clean(values), indent=None).replace("<", "\\u003c"))  # noqa: S704


def _hash(script: str) -> str:
    """Return the hash by which the page allows its own scripts and no others."""
    return "sha256-" + base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()


def _versions(made_with: dict[str, object]) -> str:
    commit = str(made_with["git"])[:10]
    changed = " with changes" if made_with["dirty"] else ""
    own = f"mlscale {made_with['mlscale']}" + (f" ({commit}{changed})" if commit else "")
    return f"{own}, Python {made_with['python']}"
