"""Build the documentation site: ``make docs`` puts it into ``build/site``, to be opened there or copied to a server.

Its pages are the Markdown files of the repository, and a reference that is made from the code. Where a page links to
another file, the site has a page with its text. A link that leads nowhere ends the build.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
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
PICTURES: Final = {".svg", ".png"}
LANGUAGES: Final = {"": "docker", ".yml": "yaml", ".py": "python"}

#: Settings have a page of their own.
SETTINGS: Final = {
    "gossiper.GossipConfig": "In Python, or in the file of `gossiper run --config`. Where a program uses "
    "`GossipConfig.from_env`, also as variables: `GOSSIPER_LISTEN` is `listen`.",
    "gossiper_tools.kvstore.KvStoreConfig": "Options of `kvstore serve` (`--data-dir`), or keys of its file (`data_dir`).",
    "antientropy.RepairConfig": "In Python. `kvstore` chooses them by itself.",
}
NAMES: Final = {
    "gossiper": ["gossiper", "gossiper.testing"],
    "antientropy": ["antientropy.tables", "antientropy", "antientropy.testing"],
    "kvstore": ["gossiper_tools.kvstore"],
}


# -- the Markdown of the repository ------------------------------------------------------------------------------------


def place(path: Path) -> Path:
    """Where the site has a file of the repository."""
    inside = path.relative_to(ROOT)
    if inside.parts == ("README.md",):
        return PAGES / "index.md"
    if inside.parts[0] == "docs":
        inside = Path(*inside.parts[1:])
    elif len(inside.parts) == 1:
        inside = "project" / inside
    return PAGES / (inside if inside.suffix in {".md", *PICTURES} else inside.with_name(f"{inside.name}.md"))


def copy_pages() -> None:
    """Copy all pages, and what they link to."""
    waiting = [*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md")]
    done = set()
    while waiting:
        path = waiting.pop()
        if path in done:
            continue
        done.add(path)
        target = place(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in PICTURES:
            shutil.copy(path, target)
            continue

        def relocate(link: re.Match[str], path: Path = path, target: Path = target) -> str:
            if ":" in link[1]:
                return link[0]
            linked = (path.parent / link[1]).resolve()
            if not linked.exists():
                raise SystemExit(f"{path.relative_to(ROOT)}: there is no {link[1]}")
            waiting.append(linked)
            return f"]({os.path.relpath(place(linked), target.parent)}{link[2] or ''})"

        target.write_text(re.sub(r"\]\(([^)#\s]+)(#[^)]*)?\)", relocate, page_of(path)))


def page_of(path: Path) -> str:
    """The Markdown that shows a file or a directory."""
    if path.suffix == ".md":
        return path.read_text().replace("```console\n", "```sh\n")  # without prompts "console" would be grey
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        return title + "".join(
            f"- [{file.name}]({path.name}/{file.name})\n" for file in sorted(path.iterdir()) if file.is_file()
        )
    return f"{title}````{LANGUAGES.get(path.suffix, path.suffix[1:])}\n{path.read_text()}````\n"


# -- the reference -----------------------------------------------------------------------------------------------------


def commands(command: click.Command, context: click.Context) -> Iterator[str]:
    """The help of a command and of those below it."""
    yield f"{'###' if context.parent else '##'} {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            if below is not None and not below.hidden and name != "help":
                yield from commands(below, click.Context(below, info_name=name, parent=context))


def markdown(docstring: str) -> str:
    """A docstring as Markdown: its names, and its sections as lists."""
    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?([\w]+)`", r"`\1`", docstring).replace("``", "`")

    def section(found: re.Match[str]) -> str:
        entries = re.sub(r"\n {8,}", " ", found[2])
        return f"**{found[1]}**\n\n" + re.sub(
            r"(?m)^ {4}(?:([\w, *]+): )?", lambda e: f"- `{e[1]}`: " if e[1] else "", entries
        )

    return re.sub(r"(?m)^([A-Z][\w ]+):\n((?: {4}.*(?:\n|\Z))+)", section, text)


def described(item: Any) -> Iterator[str]:
    """A class with its members, or a function."""
    name, text = item.name, markdown(item.docstring.value) if item.docstring else ""
    yield f"### {name}\n"
    if item.is_function:
        yield f"```python\n{signature(item)}\n```\n"
    yield text + "\n"
    if not item.is_class:
        return
    members = [member.final_target if member.is_alias else member for member in item.all_members.values()]
    shown = [member for member in members if not member.name.startswith("_")]
    if values := [member for member in shown if member.is_attribute]:
        yield "| attribute | what |\n|---|---|"
        for value in values:
            about = markdown(value.docstring.value) if value.docstring else ""
            default = f" Default: `{value.value}`." if value.value and "property" not in value.labels else ""
            yield f"| `{value.name}` | {' '.join((about + default).split()).replace('|', chr(92) + '|')} |"
        yield ""
    for method in shown:
        if method.is_function:
            about = markdown(method.docstring.value) if method.docstring else ""
            yield f"#### {name}.{method.name}\n\n```python\n{signature(method)}\n```\n\n{about}\n"


def signature(function: Any) -> str:
    """How a function is called, in one line, or with a line for each argument."""
    line = f"{'async ' if 'async' in function.labels else ''}def {function.signature()}"
    if len(line) <= 88:
        return line
    before, _, rest = line.partition("(")
    arguments, _, after = rest.rpartition(") ->")
    return f"{before}(\n    " + re.sub(r", (?=[*/]|\w+(?:[:,=]|$))", ",\n    ", arguments) + f",\n) ->{after}"


def write_commands(folder: Path) -> None:
    """The help of all commands."""
    lines = ["# Commands\n"]
    for tool in (kvstore, nodetool, gossiper, antientropy):
        lines += commands(tool, click.Context(tool, info_name=tool.name))
    (folder / "commands.md").write_text("\n".join(lines))


def write_settings(folder: Path, find: Callable[[str], Any]) -> None:
    """The settings of gossip, of a node of kvstore, and of repairs."""
    lines = ["# Settings"]
    for path, where in SETTINGS.items():
        lines += [f"\n## {path.rpartition('.')[2]}\n", where, ""]
        if path != "gossiper_tools.kvstore.KvStoreConfig":
            lines += [line for line in described(find(path)) if not line.startswith("###")]
            continue
        lines += ["| setting | default | what |", "|---|---|---|"]
        for field in fields(KvStoreConfig):
            default = "" if field.default in (MISSING, None, ()) else f"`{field.default}`"
            lines.append(f"| `{field.name}` | {default} | {field.metadata['help']} |")
    (folder / "settings.md").write_text("\n".join(lines) + "\n")


def write_names(folder: Path, find: Callable[[str], Any]) -> None:
    """The public names of each package, errors last."""
    for package, modules in NAMES.items():
        lines = [f"# Python: {package}\n"]
        for module in modules:
            lines.append(f"## {module}\n\n`from {module} import ...`\n")
            for name in sorted(import_module(module).__all__, key=lambda name: (name.endswith("Error"), name)):
                if f"{module}.{name}" in SETTINGS:
                    lines.append(f"### {name}\n\nSee [settings](settings.md#{name.lower()}).\n")
                else:
                    lines += described(find(f"{module}.{name}"))
        (folder / f"{package}.md").write_text("\n".join(lines) + "\n")


def write_reference() -> None:
    """Commands, settings and names, from the code."""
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
    write_names(folder, find)


def main() -> int:
    """Entry point; the exit status is that of the generator, which takes warnings for errors."""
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
