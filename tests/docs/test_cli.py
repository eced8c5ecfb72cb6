"""Generates docs/cli.md from the help texts and checks that it is current.

`shardctl` is built with click and `shard-coordinator` with argparse, so each has its own code for
table rows. A command or option without help text fails the test. `make rewrite` sets REWRITE, which
updates the page.
"""

import os
import textwrap

import click

from shard_coordinator.cli.commands.root import shardctl
from tests.client.cli_run import commands_by_name
from tests.docs.pages import ROOT
from tests.docs.parsers import NODE_PARSER, SUBCOMMAND_PARSERS

PAGE = ROOT / "docs" / "cli.md"
INTRODUCTION = """# Command-line reference

<!-- Generated from the help texts by `make rewrite`. -->

This page lists every command with its required arguments. `COMMAND --help` explains its options,
and [operations](operations.md) has examples.

## shardctl

Global options go before or after the command. Choices ignore case. A duration is a number of
seconds, or has units: `20s`, `1h30m`. Environment variables are in brackets."""


def one_line(text):
    return " ".join(text.split())


def table(heading, rows):
    lines = [f"| {heading} | Description |", "|---|---|"]
    for name, description in rows:
        assert description, f"{name} has no help text"
        cells = (f"`{name}`", one_line(description))
        lines.append("| {} | {} |".format(*(cell.replace("|", "\\|") for cell in cells)))
    return "\n".join(lines)


def click_row(command, paths):
    """Return the usage and summary of a command. `paths` has its name, then its aliases."""
    context = click.Context(command)
    options = [param for param in command.params if isinstance(param, click.Option)]
    assert [option.name for option in options if not option.help] == [], paths[0]
    required = [
        f"{option.opts[0]} {option.make_metavar(context)}" for option in options if option.required
    ]
    usage = [paths[0], *command.collect_usage_pieces(context)[1:], *required]
    aliases = "".join(f" Alias: `{path}`." for path in paths[1:])
    return " ".join(usage), command.help.partition("\n\n")[0] + aliases


def render_shardctl():
    """Yield the table of global options, the help's epilog and the table of commands."""
    paths = {}
    for path, command in commands_by_name().items():
        paths.setdefault(command, []).append(path)
    context = click.Context(shardctl)
    yield table("Option", [option.get_help_record(context) for option in shardctl.params])
    yield textwrap.fill(one_line(shardctl.epilog), 100)
    by_group = sorted(paths.items(), key=lambda item: item[1][0].split()[0])
    yield table("Command", [click_row(*item) for item in by_group])


def argparse_rows(parser, description=None):
    """Yield a row for the parser, or one for each of its subcommands."""
    usage = [parser.prog]
    for action in parser._actions:
        if action.choices and not action.option_strings:
            for choice in action._choices_actions:
                yield from argparse_rows(action.choices[choice.dest], choice.help)
            return
        assert action.help, f"{parser.prog}: {action.dest} has no help text"
        name = action.metavar or action.dest.upper()
        if not action.option_strings:
            usage.append(f"[{name}...]" if action.nargs == "*" else name)
        elif action.required:
            usage += [action.option_strings[0], name]
    summary = (description or parser.description).partition("\n\n")[0].rstrip(".")
    yield " ".join(usage), f"{summary[0].upper()}{summary[1:]}."


def test_cli_reference_is_current():
    rows = [row for parser in (NODE_PARSER, *SUBCOMMAND_PARSERS) for row in argparse_rows(parser)]
    blocks = [INTRODUCTION, *render_shardctl(), "## shard-coordinator", table("Command", rows)]
    expected = "\n\n".join(blocks) + "\n"
    if os.environ.get("REWRITE"):
        PAGE.write_text(expected)
    assert PAGE.read_text() == expected, "Run `make rewrite`."
