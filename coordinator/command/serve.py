"""`shard-coordinator --config FILE`: runs a node, or with `--check` validates its files."""

import argparse
import sys
from functools import partial

import uvloop

from coordinator.command.settings_file import load, load_or_exit, warn_about_variables
from coordinator.config.reachability import check_addresses
from coordinator.config.settings import Settings
from coordinator.logs import set_up_logs
from coordinator.process import StartOptions, run
from coordinator.runtime.event_loop import NodeLoop
from coordinator.validation import validate


def main(arguments: argparse.Namespace) -> int:
    """Run the node until it is stopped, and return the exit status."""
    settings = load_or_exit(arguments)
    set_up_logs(settings.log.level, settings.log.format)
    warn_about_variables()
    if arguments.check:
        return _check(settings)
    options = StartOptions(
        settings=settings,
        load=partial(load, arguments),
        bootstrap=arguments.bootstrap,
        former_id=arguments.force_new_cluster,
    )
    return uvloop.run(run(options), loop_factory=NodeLoop)


def _check(settings: Settings) -> int:
    """Print what is wrong with the files and addresses in the settings. Return the exit status."""
    findings, problems = validate(settings), check_addresses(settings)
    errors = [*findings.errors, *(one.text for one in problems if one.is_error)]
    warnings = [*findings.warnings, *(one.text for one in problems if not one.is_error)]
    for message in (*errors, *(f"warning: {text}" for text in warnings)):
        sys.stderr.write(f"shard-coordinator: {message}\n")
    return 2 if errors else 0
