"""Builds the documentation site for ``make docs``. Open the result in ``build/site``, or copy it to a web server.

The site consists of the repository's Markdown files and a reference that is generated from the code. Every other file
that a page links to gets a page that shows its contents. A broken link fails the build.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, fields
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import click
import griffe

from antientropy.cli.main import antientropy
from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.nodetool.main import nodetool

ROOT: Final = Path(__file__).resolve().parent.parent
BUILD: Final = ROOT / "build"
PAGES: Final = BUILD / "docs"
IMAGE_SUFFIXES: Final = {".svg", ".png"}
LANGUAGES: Final = {"": "docker", ".yml": "yaml", ".py": "python"}

#: The configuration classes, which have a separate page, and the introduction to each.
SETTINGS: Final = {
    "gossiper.GossipConfig": "Set these in Python, or in the file passed to `gossiper run --config`. A program that "
    "uses `GossipConfig.from_env` also reads environment variables: `GOSSIPER_LISTEN` sets `listen`.",
    "gossiper_tools.kvstore.KvStoreConfig": "Set these as options of `kvstore serve` (`--data-dir`), or as keys in its "
    "configuration file (`data_dir`).",
    "antientropy.RepairConfig": "Set these in Python. `kvstore` chooses its own values.",
}
#: The modules that each page of the API reference covers.
API_PAGES: Final = {
    "gossiper": ["gossiper", "gossiper.testing"],
    "antientropy": ["antientropy.tables", "antientropy", "antientropy.testing"],
    "kvstore": ["gossiper_tools.kvstore"],
}
#: A section of a Google-style docstring: its title, and its indented body, which may contain blank lines.
SECTION: Final = re.compile(r"(?m)^([A-Z][\w ]+):\n((?:\n* {4}.*(?:\n|\Z))+)")
#: A doctest example, which extends from its first prompt to the next blank line.
DOCTEST: Final = re.compile(r"(?m)^(>>> .*(?:\n.+)*)")
#: The sections that consist of ``name: description`` entries.
LIST_SECTIONS: Final = {"Args", "Attributes", "Raises"}


# -- the repository's Markdown files -----------------------------------------------------------------------------------


def get_site_path(path: Path) -> Path:
    """Map the path of a repository file to its path in the site's source tree."""
    relative_path = path.relative_to(ROOT)
    if relative_path.parts == ("README.md",):
        return PAGES / "index.md"
    if relative_path.parts[0] == "docs":
        relative_path = Path(*relative_path.parts[1:])
    elif len(relative_path.parts) == 1:
        relative_path = "project" / relative_path
    return PAGES / (
        relative_path
        if relative_path.suffix in {".md", *IMAGE_SUFFIXES}
        else relative_path.with_name(f"{relative_path.name}.md")
    )


def copy_pages() -> None:
    """Copy all pages and the files that they link to, and rewrite the links."""
    pending = [*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md")]
    visited = set()
    while pending:
        path = pending.pop()
        if path in visited:
            continue
        visited.add(path)
        target = get_site_path(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in IMAGE_SUFFIXES:
            shutil.copy(path, target)
            continue

        def relocate(link: re.Match[str], path: Path = path, target: Path = target) -> str:
            if ":" in link[1]:
                return link[0]
            linked = (path.parent / link[1]).resolve()
            if not linked.exists():
                raise SystemExit(f"{path.relative_to(ROOT)}: broken link to {link[1]}")
            pending.append(linked)
            return f"]({os.path.relpath(get_site_path(linked), target.parent)}{link[2] or ''})"

        target.write_text(re.sub(r"\]\(([^)#\s]+)(#[^)]*)?\)", relocate, render_page(path)))


def render_page(path: Path) -> str:
    """Return the Markdown page for a file or a directory."""
    if path.suffix == ".md":
        return path.read_text().replace("```console\n", "```sh\n")  # Without prompts, "console" is not highlighted.
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        return title + "".join(
            f"- [{file.name}]({path.name}/{file.name})\n" for file in sorted(path.iterdir()) if file.is_file()
        )
    return f"{title}````{LANGUAGES.get(path.suffix, path.suffix[1:])}\n{path.read_text()}````\n"


# -- the reference -----------------------------------------------------------------------------------------------------


def render_help(command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield the help text of a command and of all its subcommands, as Markdown."""
    yield f"{'###' if context.parent else '##'} {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand is not None and not subcommand.hidden and name != "help":
                yield from render_help(subcommand, click.Context(subcommand, info_name=name, parent=context))


def render_prose(text: str) -> str:
    """Convert reStructuredText roles and literals to Markdown, and doctest examples to code blocks."""
    parts = DOCTEST.split(text)
    parts[::2] = [
        re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"`\1`", part).replace("``", "`").replace("::\n", ":\n")
        for part in parts[::2]
    ]
    parts[1::2] = [f"\n```pycon\n{example}\n```\n" for example in parts[1::2]]
    return "".join(parts)


def parse_entries(section_body: str) -> list[tuple[str, str]]:
    """Return the (name, description) pairs in the body of a section such as ``Args``."""
    lines = re.sub(r"\n+ +", " ", textwrap.dedent(section_body)).splitlines()
    return [(name, description.strip()) for name, _, description in (line.partition(":") for line in lines if line)]


def render_docstring(item: Any, defaults: Mapping[str, str] | None = None) -> str:
    """Return the docstring of ``item`` as Markdown, annotating its parameters with the values in ``defaults``."""

    def render_entry(name: str, description: str) -> str:
        if defaults and name in defaults and "default" not in description.lower():
            description += f" Default: `{defaults[name]}`."
        return f"- `{name}`: {description}\n"

    def render_section(section: re.Match[str]) -> str:
        title, body = section.groups()
        if title in LIST_SECTIONS:
            return f"**{title}**\n\n" + "".join(render_entry(*entry) for entry in parse_entries(body))
        if title in {"Returns", "Yields", "Example", "Examples", "Note", "Warning"}:
            return f"**{title}**\n\n{textwrap.dedent(body)}"
        return section[0]

    return render_prose(SECTION.sub(render_section, item.docstring.value)) if item.docstring else ""


def render_api(item: Any) -> Iterator[str]:
    """Yield the Markdown reference of a function, or of a class and its public members."""
    name = item.name
    yield f"### {name}\n"
    if item.is_function:
        yield f"```python\n{format_signature(item)}\n```\n"
    if not item.is_class:
        yield render_docstring(item) + "\n"
        return
    members = [member.final_target if member.is_alias else member for member in item.all_members.values()]
    public_members = [member for member in members if not member.name.startswith("_")]
    attributes = [member for member in public_members if member.is_attribute]
    # Only a value in the class body is a default. A value assigned in __init__ is usually just the argument.
    defaults = {
        attribute.name: str(attribute.value)
        for attribute in attributes
        if attribute.value and "class-attribute" in attribute.labels and not str(attribute.value).startswith("field(")
    }
    yield render_docstring(item, defaults) + "\n"
    sections = SECTION.findall(item.docstring.value if item.docstring else "")
    listed_names = {entry[0] for title, body in sections if title in LIST_SECTIONS for entry in parse_entries(body)}
    if rows := [attribute for attribute in attributes if attribute.docstring or attribute.name not in listed_names]:
        yield "| attribute | description |\n|---|---|"
        for attribute in rows:
            label = "Value" if any("Enum" in str(base) for base in item.bases) else "Default"
            default = f" {label}: `{defaults[attribute.name]}`." if attribute.name in defaults else ""
            description = " ".join((render_docstring(attribute) + default).split()).replace("|", "\\|")
            yield f"| `{attribute.name}` | {description} |"
        yield ""
    for method in public_members:
        if method.is_function:
            yield f"#### {name}.{method.name}\n\n```python\n{format_signature(method)}\n```\n"
            yield render_docstring(method) + "\n"


def format_signature(function: Any) -> str:
    """Return the signature of a function, on one line if it fits and otherwise with one argument per line."""
    line = f"{'async ' if 'async' in function.labels else ''}def {function.signature()}"
    if len(line) <= 88:
        return line
    before, _, rest = line.partition("(")
    arguments, _, after = rest.rpartition(") ->")
    return f"{before}(\n    " + re.sub(r", (?=[*/]|\w+(?:[:,=]|$))", ",\n    ", arguments) + f",\n) ->{after}"


def write_commands(folder: Path) -> None:
    """Write the reference page that contains the help text of every command."""
    lines = ["# Commands\n"]
    for tool in (kvstore, nodetool, gossiper, antientropy):
        lines += render_help(tool, click.Context(tool, info_name=tool.name))
    (folder / "commands.md").write_text("\n".join(lines))


def write_settings(folder: Path, find: Callable[[str], Any]) -> None:
    """Write the page with the settings for gossip, kvstore nodes and repair."""
    lines = ["# Settings"]
    for path, introduction in SETTINGS.items():
        lines += [f"\n## {path.rpartition('.')[2]}\n", introduction, ""]
        if path != "gossiper_tools.kvstore.KvStoreConfig":
            lines += [line for line in render_api(find(path)) if not line.startswith("###")]
            continue
        lines += ["| setting | default | description |", "|---|---|---|"]
        for field in fields(KvStoreConfig):
            default = "" if field.default in (MISSING, None, ()) else f"`{field.default}`"
            lines.append(f"| `{field.name}` | {default} | {field.metadata['help']} |")
    (folder / "settings.md").write_text("\n".join(lines) + "\n")


def write_api_pages(folder: Path, find: Callable[[str], Any]) -> None:
    """Write the API reference of each package, with its exceptions last."""
    for package, modules in API_PAGES.items():
        lines = [f"# Python: {package}\n"]
        for module in modules:
            lines.append(f"## {module}\n\n`from {module} import ...`\n")
            for name in sorted(import_module(module).__all__, key=lambda name: (name.endswith("Error"), name)):
                if f"{module}.{name}" in SETTINGS:
                    lines.append(f"### {name}\n\nSee [settings](settings.md#{name.lower()}).\n")
                else:
                    lines += render_api(find(f"{module}.{name}"))
        (folder / f"{package}.md").write_text("\n".join(lines) + "\n")


def write_reference() -> None:
    """Generate the reference pages for commands, settings and the Python API."""
    loader = griffe.GriffeLoader(search_paths=[str(ROOT)])
    packages = {name: loader.load(name) for name in ("gossiper", "antientropy", "gossiper_tools", "peerkit")}
    loader.resolve_aliases()

    def find(path: str) -> Any:
        package, _, rest = path.partition(".")
        found = packages[package][rest]
        return found.final_target if found.is_alias else found

    folder = PAGES / "reference"
    folder.mkdir()
    write_commands(folder)
    write_settings(folder, find)
    write_api_pages(folder, find)


def main() -> int:
    """Build the site, and return the exit status of the site generator, which treats warnings as errors."""
    for folder in (PAGES, BUILD / "site"):
        shutil.rmtree(folder, ignore_errors=True)
    copy_pages()
    write_reference()
    for file in (ROOT / "docs" / "site").iterdir():
        shutil.copy(file, BUILD if file.suffix == ".toml" else PAGES)
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean"]
    status = subprocess.run(command, cwd=BUILD, check=False).returncode
    if status == 0:
        print(f"the site is ready: {BUILD / 'site' / 'index.html'}")
    return status


if __name__ == "__main__":
    sys.exit(main())
