"""Rendering of report blocks into a single self-contained HTML file."""

from __future__ import annotations

import base64
import hashlib
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import jinja2
from markupsafe import Markup

from mlscale.core.config import to_dict
from mlscale.core.report.assets import read_asset
from mlscale.core.report.blocks import (
    KeyValueList,
    MetricCard,
    Report,
    ReportBlock,
    ReportWidget,
    Section,
    SortableTable,
)
from mlscale.core.report.exports import export_table
from mlscale.core.runs import environment
from mlscale.core.runs.results import to_jsonable
from mlscale.core.system.files import to_json
from mlscale.core.system.private_names import make_private_filter
from mlscale.core.system.safe_text import escape_control_chars

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import PurePath

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run


def build_report(
    run: Run,
    result: Result,
    *,
    title: str,
    cards: tuple[MetricCard, ...] = (),
    definitions: str = "",
    sections: tuple[Section, ...] = (),
) -> Report:
    """Build a report from a study's cards and sections plus the run's metadata and notes.

    Reports are made to be shared, so its texts name no private directory or host.
    """
    config = to_dict(run.config)
    env_info = environment.describe_shared_environment(str(config.get("device", "cpu")))
    facts = {
        "study": result.study,
        "seed": str(config.get("seed", "")),
        "date": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "versions": _format_versions(env_info),
        "command": str(env_info["command"]),
    }
    report = Report(
        title=title,
        status=result.status,
        answer=run.get_answer(result),
        facts=KeyValueList({name: text for name, text in facts.items() if text}),
        notes=tuple(dict.fromkeys((*run.notes, *result.notes))),
        cards=cards,
        definitions=definitions,
        sections=sections,
        details={"config": config, "protocol": result.protocol, "environment": env_info},
    )
    aliases: dict[PurePath, str] = {}
    if run.path is not None and run.path != run.shared_path:
        aliases[run.path] = run.shared_path.as_posix()
    shared: Report = _map_texts(report, make_private_filter(aliases))
    return shared


def _map_texts(value: Any, convert: Callable[[str], str]) -> Any:
    """Convert every text of a report, except for the code of its figures and widgets."""
    if isinstance(value, str):
        converted = convert(value)
        return value if converted == value else converted  # an `IntervalText` keeps its numbers
    if isinstance(value, Mapping):
        return {_map_texts(key, convert): _map_texts(item, convert) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return tuple(_map_texts(item, convert) for item in value)
    if isinstance(value, ReportWidget) or not is_dataclass(value) or isinstance(value, type):
        return value
    names = [field.name for field in fields(value) if field.name != "svg"]
    return replace(value, **{name: _map_texts(getattr(value, name), convert) for name in names})


def write_html_report(run: Run, report: Report) -> None:
    """Write `report.html`, and export its tables to `tables/` as CSV, Markdown and LaTeX."""
    run.write("report.html", render_html(report))
    name_counts: Counter[str] = Counter()
    for section in report.sections:
        for block in section.blocks:
            if isinstance(block, SortableTable):
                slug = re.sub(r"[^a-z0-9]+", "_", section.title.lower()).strip("_")
                name = section.export_name or slug or "table"
                name_counts[name] += 1
                name += f"_{name_counts[name]}" if name_counts[name] > 1 else ""
                for extension, text in export_table(block).items():
                    run.write(f"tables/{name}.{extension}", text)


def render_html(report: Report) -> str:
    """Render a report as one HTML document that needs no network access or other files."""
    script = read_asset(__package__, "report.js")
    template = jinja2.Environment(
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_escape_template_value,
        trim_blocks=True,
        lstrip_blocks=True,
    ).from_string(read_asset(__package__, "report.html.jinja"))
    template.globals.update(
        data_uri=_data_uri,
        kind_of=_get_block_type,
        json=lambda document: to_json(to_jsonable(document)),
        script_data=_script_data,
    )
    scripts = [script, *(widget.script for widget in report.widgets)]
    styles = [read_asset(__package__, "report.css"), *(widget.style for widget in report.widgets)]
    return template.render(
        report=report,
        style=Markup("\n".join(styles)),  # noqa: S704 - bundled files
        scripts=[Markup(source) for source in scripts],  # noqa: S704 - bundled files
        script_hashes=" ".join(f"'{_compute_csp_hash(source)}'" for source in scripts),
    )


def _escape_template_value(value: Any) -> Any:
    """Escape control characters in a template value, unless it is trusted markup."""
    is_text = isinstance(value, str) and not isinstance(value, Markup)
    return escape_control_chars(value, keep="\n\t") if is_text else value


def _get_block_type(block: ReportBlock) -> str:
    return type(block).__name__


def _data_uri(svg: str) -> str:
    """Encode an SVG as a data URI. As an image, it cannot run scripts or fetch resources."""
    return f"data:image/svg+xml;base64,{base64.b64encode(svg.encode()).decode()}"


def _script_data(values: Mapping[str, Any]) -> Markup:
    """Serialize values as JSON that cannot close the enclosing script element."""
    return Markup(to_json(to_jsonable(values), indent=None).replace("<", "\\u003c"))  # noqa: S704


def _compute_csp_hash(script: str) -> str:
    """Return the Content Security Policy hash that allows a script to run."""
    return "sha256-" + base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()


def _format_versions(env_info: dict[str, object]) -> str:
    commit = str(env_info["git"])[:10]
    changed = " with uncommitted changes" if env_info["dirty"] else ""
    version = f"mlscale {env_info['mlscale']}" + (f" ({commit}{changed})" if commit else "")
    return f"{version}, Python {env_info['python']}"
