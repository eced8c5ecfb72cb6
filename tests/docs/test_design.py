"""The files, classes and members that the design pages mention exist."""

import ast
import builtins
import re
from functools import cache
from pathlib import Path

import pytest

from tests.docs.pages import markdown_nodes, relative

ROOT = Path(__file__).parents[2]
PAGES = sorted((ROOT / "docs" / "design").glob("*.md"))
# Matches `ClassName`, `ClassName.member` and `CONSTANT_NAME`.
CODE_NAME = r"[A-Z][a-z]\w*(\.\w+)?|[A-Z]+(_[A-Z]+)+"
FOLDERS = ("coordinator", "client", "tests", "bench", "configs", "docs")


def code_spans(page: Path, pattern: str) -> set[str]:
    """The page's inline code spans that match the pattern in full."""
    spans = markdown_nodes(page.read_text(), "code_inline")
    return {span.content for span in spans if re.fullmatch(pattern, span.content)}


@cache
def product_names() -> set[str]:
    """Names that the product defines or uses, and `Class.member` for its own classes."""
    names = set(dir(builtins))
    for package in ("coordinator", "client"):
        for path in (ROOT / package).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.ClassDef):
                    names |= {node.name, *(f"{node.name}.{member}" for member in members(node))}
                elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                    names.add(node.name)
                elif isinstance(node, ast.Name | ast.Attribute):
                    names.add(node.id if isinstance(node, ast.Name) else node.attr)
                elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                    names.add(node.value)  # environment variables, getattr
    return names


def assigned_names(node: ast.Assign | ast.AnnAssign) -> set[str]:
    listed = node.targets if isinstance(node, ast.Assign) else [node.target]
    return {
        target.id if isinstance(target, ast.Name) else target.attr
        for target in listed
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


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_mentioned_files_exist(page: Path) -> None:
    """A page may give paths relative to the package that it describes."""
    paths = [path for folder in FOLDERS for path in (ROOT / folder, *(ROOT / folder).rglob("*"))]
    names = code_spans(page, r"\w[\w./-]*(\.py|\.md|\.js|/)")
    names -= {line.lstrip("/") for line in (ROOT / ".gitignore").read_text().split()}  # generated
    assert {name for name in names if not any(path.match(name) for path in paths)} == set()


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_mentioned_classes_and_members_exist(page: Path) -> None:
    assert code_spans(page, CODE_NAME) - product_names() == set()


def test_the_pattern_finds_names() -> None:
    """The test above would pass without checking anything if the pattern matched nothing."""
    assert sum(len(code_spans(page, CODE_NAME)) for page in PAGES) > 25
