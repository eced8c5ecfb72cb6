"""The files, classes and members that the design pages mention exist."""

import ast
import builtins
import re
from functools import cache
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, markdown_nodes, relative_to_root

PAGES = sorted((ROOT / "docs" / "design").glob("*.md"))
# Matches `ClassName`, `ClassName.member` and `CONSTANT_NAME`.
CODE_NAME = r"[A-Z][a-z]\w*(\.\w+)?|[A-Z]+(_[A-Z]+)+"
FOLDERS = ("coordinator", "client", "tests", "bench", "configs", "docs")


def code_spans(page: Path, pattern: str) -> set[str]:
    """The page's inline code spans that match the pattern in full."""
    spans = markdown_nodes(page.read_text(), "code_inline")
    return {span.content for span in spans if re.fullmatch(pattern, span.content)}


@cache
def product_sources() -> list[str]:
    packages = [ROOT / "coordinator", ROOT / "client"]
    return [path.read_text() for package in packages for path in package.rglob("*.py")]


@cache
def names_in(source: str) -> set[str]:
    """Names that a module defines or uses, and `Class.member` for its own classes."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ClassDef(name=name):
                names |= {name, *(f"{name}.{member}" for member in members(node))}
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.Name(id=name) | ast.Attribute(attr=name):
                names.add(name)
            case ast.Constant(value=str(name)):  # environment variables, getattr
                names.add(name)
    return names


def is_in_product(name: str) -> bool:
    # Parsing is slow, so only modules whose text has the name or its class are parsed.
    text = f"class {name.partition('.')[0]}" if "." in name else name
    return any(name in names_in(source) for source in product_sources() if text in source)


@cache
def repository_paths() -> list[Path]:
    return [path for folder in FOLDERS for path in (ROOT / folder, *(ROOT / folder).rglob("*"))]


def assigned_names(node: ast.Assign | ast.AnnAssign) -> set[str]:
    targets = node.targets if isinstance(node, ast.Assign) else [node.target]
    return {
        target.id if isinstance(target, ast.Name) else target.attr
        for target in targets
        if isinstance(target, ast.Name | ast.Attribute)
    }


def members(node: ast.ClassDef) -> set[str]:
    """The names of the functions and variables that are defined anywhere inside a class."""
    names: set[str] = set()
    for child in ast.walk(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(child.name)
        elif isinstance(child, ast.Assign | ast.AnnAssign):
            names |= assigned_names(child)
    return names


@pytest.mark.parametrize("page", PAGES, ids=relative_to_root)
def test_mentioned_files_exist(page: Path) -> None:
    """A page may give paths relative to the package that it describes."""
    paths = repository_paths()
    names = code_spans(page, r"\w[\w./-]*(\.py|\.md|\.js|/)")
    names -= {line.lstrip("/") for line in (ROOT / ".gitignore").read_text().split()}  # generated
    assert {name for name in names if not any(path.match(name) for path in paths)} == set()


@pytest.mark.heavy
@pytest.mark.parametrize("page", PAGES, ids=relative_to_root)
def test_mentioned_classes_and_members_exist(page: Path) -> None:
    names = code_spans(page, CODE_NAME) - set(dir(builtins))
    assert {name for name in names if not is_in_product(name)} == set()


def test_the_pattern_finds_names() -> None:
    """The test above would pass without checking anything if the pattern matched nothing."""
    assert sum(len(code_spans(page, CODE_NAME)) for page in PAGES) > 25
