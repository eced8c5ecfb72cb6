"""The argparse parsers of the `shard-coordinator` program.

The tests of the documentation use them to generate the command reference, and to check the commands
that the pages show.
"""

import argparse

from coordinator import __main__ as node
from coordinator.command import cert, dev, init, token
from coordinator.conformance import command as conformance
from coordinator.demo import command as demo

NODE_PARSER = node._parser()
"""The parser of the program without a subcommand, which runs a node."""
# Each of these subcommands has a parser of its own, which the node's parser does not include.
SUBCOMMAND_PARSERS = [module._parser() for module in (cert, conformance, dev, demo, init, token)]


def arguments_of(parser) -> list[argparse.Action]:
    """Return a parser's options and positional arguments. argparse has no public list of them."""
    return parser._actions


def subcommands_of(parser) -> dict[str, argparse.ArgumentParser]:
    action = _subcommand_action(parser)
    return action.choices if action else {}


def subcommand_summaries(parser) -> dict[str, str]:
    """Return the line that the parser's help gives to each subcommand."""
    return {choice.dest: choice.help for choice in _subcommand_action(parser)._choices_actions}


def _subcommand_action(parser):
    positionals = (action for action in parser._actions if not action.option_strings)
    return next((action for action in positionals if action.choices), None)
