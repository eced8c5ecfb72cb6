"""Generates docs/cli.md from the help texts and checks that it is current."""

import os
import textwrap

import click

from shard_coordinator.cli.commands.root import shardctl
from tests.client.cli_run import commands
from tests.docs.pages import ROOT
from tests.docs.test_commands import SUBCOMMANDS, node_parser

PAGE = ROOT / "docs" / "cli.md"
INTRODUCTION = """# Command-line reference

Generated from the help texts by `make rewrite`. See [operations](operations.md) for examples.

## shardctl

Global options go before or after the command. Choices ignore case. A duration is a number of
seconds, or has units: `20s`, `1h30m`. Environment variables are in brackets."""
GLOBAL = {flag for option in shardctl.params for flag in option.opts}
SHARED = {"--dry-run", "--reason", "--timeout", "--wait", "--watch", "--yes"}


def wrap(text, indent=""):
    return textwrap.fill(
        " ".join(text.split()), 100, subsequent_indent=indent, break_on_hyphens=False
    )


def option_list(records):
    for flags, description in records:
        assert description, f"{flags} has no help text"
    return "\n".join(wrap(f"- `{flags}`: {description}", "  ") for flags, description in records)


def click_options(options):
    assert [option.name for option in options if not option.help] == []
    return option_list([option.get_help_record(click.Context(shardctl)) for option in options])


def render_command(command, paths):
    usage = [paths[0], *command.collect_usage_pieces(click.Context(command))[1:]]
    options = []
    for option in command.params:
        if SHARED.intersection(option.opts):
            flag = option.opts[-1] + ("" if option.is_flag else f" {option.type.name.upper()}")
            usage.append(flag if option.required else f"[{flag}]")
        elif isinstance(option, click.Option) and not GLOBAL.intersection(option.opts):
            options.append(option)
    aliases = "".join(f" Alias: `shardctl {path}`." for path in paths[1:])
    yield f"**`{' '.join(usage)}`**\\\n{wrap(command.help + aliases)}"
    yield click_options(options)


def render_shardctl():
    paths, shared = {}, {}
    for path, command in commands().items():
        paths.setdefault(command, []).append(path)
        for option in command.params:
            if option.opts[-1] in SHARED and not option.required:
                assert shared.setdefault(option.opts[-1], option).help == option.help, path
    yield click_options(shardctl.params)
    yield wrap(shardctl.epilog)
    yield "These options have the same meaning in every command that lists them:"
    yield click_options([shared[flag] for flag in sorted(shared)])
    for name, entry in sorted(shardctl.commands.items()):
        members = [command for command in paths if paths[command][0].split()[0] == name]
        if members:
            yield f"### {name}"
        if isinstance(entry, click.Group):
            yield wrap(entry.help)
        for command in members:
            yield from render_command(command, paths[command])


def render_argparse(parser):
    records, subcommands = [], []
    for action in parser._actions:
        if not action.option_strings and not action.choices:
            records.append((f"{action.metavar}...", action.help))
        elif not action.option_strings:
            subcommands += action.choices.values()
        elif action.dest != "help":
            value = f"[{'|'.join(action.choices)}]" if action.choices else action.metavar
            flags = ", ".join(action.option_strings)
            if action.nargs != 0:
                flags += f" {value or action.dest.upper()}"
            records.append((flags, f"{action.help or ''}{' [required]' * action.required}"))
    yield f"## {parser.prog}"
    yield wrap((parser.description or "").partition("\n\ncommands:")[0])
    if records:
        yield option_list(records)
        yield wrap(parser.epilog or "")
    for subcommand in subcommands:
        yield from render_argparse(subcommand)


def test_cli_reference_is_current():
    blocks = [
        INTRODUCTION,
        *render_shardctl(),
        *render_argparse(node_parser()),
        *(block for parser in SUBCOMMANDS for block in render_argparse(parser)),
    ]
    expected = "\n\n".join(filter(None, blocks)) + "\n"
    if os.environ.get("REWRITE"):
        PAGE.write_text(expected)
    assert PAGE.read_text() == expected, "Run `make rewrite`."
