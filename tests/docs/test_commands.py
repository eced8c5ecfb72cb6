"""Quoted `shardctl` and `shard-coordinator` commands use only existing subcommands and options.

Covers Markdown, Python strings, configuration files, alerts and dashboard assets. Argument values
are not checked, because quotations often omit them or use placeholders.
"""

import ast
import re

import click
import pytest

from shard_coordinator.cli.commands.root import shardctl
from tests.docs.pages import (
    PAGES,
    SOURCES,
    find_files,
    markdown_nodes,
    relative_to_root,
)
from tests.docs.parsers import NODE_PARSER, SUBCOMMAND_PARSERS, arguments_of, subcommands_of

# "shardctl" counts anywhere outside a name or path. "shard-coordinator" also names a user and an
# image, so it must begin a line, a comment or a quotation, or follow "bin/" or a shell prompt.
COMMAND_START = r"""(?<![\w./-])(?=shardctl)|^[ #]*|[`"'>]|bin/|\$ """
QUOTED_ARGUMENT = r"""(?<=[ =])(?:"[^"\n]*"|'[^'\n]*')"""
# Anything but a line end, a quote, a shell operator or the start of a comment.
PLAIN_CHARACTER = r"""[^\n`"'|&;<>()#\\]"""
COMMAND = re.compile(
    f"(?:{COMMAND_START})((?:shardctl|shard-coordinator) (?:{QUOTED_ARGUMENT}|{PLAIN_CHARACTER})+)",
    re.MULTILINE,
)
SHELL_WORD = re.compile(r"""(?:"[^"]*"|'[^']*'|\S)+""")
# `${variable}` or `<placeholder>`, but not an HTML tag that precedes a command.
PLACEHOLDER = re.compile(r"\$\{[^}]*\}|<[\w-]+>(?!shard)")


def to_click(parser):
    """Mirror an argparse parser in click, so that `usage_error` can check both programs alike."""
    arguments = arguments_of(parser)
    options = [
        click.Option(argument.option_strings, is_flag=argument.nargs == 0)
        for argument in arguments
        if argument.option_strings
    ]
    subcommands = {name: to_click(child) for name, child in subcommands_of(parser).items()}
    takes_positionals = len(options) < len(arguments) and not subcommands
    if takes_positionals:
        return click.Command(None, params=options)
    return click.Group(params=options, commands=subcommands, invoke_without_command=True)


PROGRAMS = {"shardctl": shardctl, "shard-coordinator": to_click(NODE_PARSER)}
for subcommand in SUBCOMMAND_PARSERS:
    PROGRAMS["shard-coordinator"].add_command(to_click(subcommand), subcommand.prog.split()[1])


def python_strings(node):
    """Yield every string literal below an AST node, with VALUE for the fields of an f-string."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(p.value if isinstance(p, ast.Constant) else " VALUE" for p in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from python_strings(child)


def quoted_commands(path):
    """Return the command lines in a file, with VALUE for `${variables}` and `<placeholders>`."""
    text = path.read_text()
    if not any(program in text for program in PROGRAMS):
        return []
    if path.suffix == ".md":
        text = "\n".join(
            n.content for n in markdown_nodes(text, "fence", "code_block", "code_inline")
        )
    elif path.suffix == ".py":
        text = "\n".join(python_strings(ast.parse(text)))
    return COMMAND.findall(PLACEHOLDER.sub("VALUE", text.replace("\\\n", " ")))


def usage_error(line, *, must_be_complete=False):
    """Describe the first unknown option or subcommand in a command line, or return None."""
    words = iter(SHELL_WORD.findall(line))
    command = PROGRAMS[next(words)]
    for word in words:
        name = word.rstrip(".,:").partition("=")[0]
        if name in {"--", "-h", "--help"}:
            return None
        if re.match(r"--?[a-z]", name):
            options = {flag: p for p in command.params for flag in (*p.opts, *p.secondary_opts)}
            if name not in options:
                return f"unknown option {name}"
            if not options[name].is_flag and "=" not in word:
                next(words, None)  # skip the option's value
        elif isinstance(command, click.Group):
            if not word[0].islower():  # A placeholder such as COMMAND or "...".
                return None
            command = command.get_command(click.Context(command), name)
            if command is None:
                return f"unknown command {name}"
    if must_be_complete and isinstance(command, click.Group) and not command.invoke_without_command:
        return "missing subcommand"
    return None


@pytest.mark.heavy
@pytest.mark.parametrize(
    "paths", [PAGES, SOURCES + find_files(["bench"], {".py"})], ids=["pages", "sources"]
)
def test_quoted_commands_exist(paths):
    quoted = [(relative_to_root(path), line) for path in paths for line in quoted_commands(path)]
    assert quoted
    errors = {f"{path}: {line}": usage_error(line) for path, line in quoted}
    assert {place: error for place, error in errors.items() if error} == {}


def test_shell_examples_do_not_end_at_a_command_group():
    assert usage_error("shardctl cluster", must_be_complete=True) == "missing subcommand"
    for page in PAGES:
        for block in markdown_nodes(page.read_text(), "fence"):
            if block.info in {"bash", "sh", "console"}:
                for line in COMMAND.findall(block.content.replace("\\\n", " ")):
                    assert not usage_error(line, must_be_complete=True), relative_to_root(page)


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("a.md", "Run `shardctl cluster\nchek`.", "unknown command chek"),
        ("a.md", "```\nx=$(shardctl shard inspect 'a;b' \\\n --why)\n```", "unknown option --why"),
        ("a.py", 'x = (f"Run shardctl -n {ns} " "drain lst.")', "unknown command lst"),
        ("a.js", "`shardctl -n ${q(ns)} mass-failure shw`", "unknown command shw"),
        ("a.html", "<code>shard-coordinator token old</code>", "unknown command old"),
        ("a.yml", 'do: "shard-coordinator --check --conf x"', "unknown option --conf"),
        ("a.toml", "# shard-coordinator token new --role viewer", None),
    ],
)
def test_mistakes_are_found_in_each_kind_of_file(tmp_path, name, text, error):
    (tmp_path / name).write_text(text)
    assert [usage_error(line) for line in quoted_commands(tmp_path / name)] == [error]
