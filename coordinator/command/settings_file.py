"""Loads the settings that the command line names."""

import argparse
import logging
import os
import sys

from msgspec.structs import replace

from coordinator.config.environment import misspelled_variables
from coordinator.config.settings import LogLevel, Settings, SettingsError, load_settings

log = logging.getLogger("coordinator.process")


def load(arguments: argparse.Namespace) -> Settings:
    """Read `--config`, and apply the environment and `--log-level`. Raises SettingsError."""
    settings = load_settings(arguments.config, os.environ)
    if arguments.log_level is None:
        return settings
    return replace(settings, log=replace(settings.log, level=LogLevel(arguments.log_level)))


def load_or_exit(arguments: argparse.Namespace) -> Settings:
    """Return the settings, or print their errors and exit with status 2."""
    try:
        return load(arguments)
    except SettingsError as error:
        warn_about_variables()
        for message in error.errors:
            sys.stderr.write(f"{arguments.config}: {message}\n")
        sys.exit(2)


def warn_about_variables() -> None:
    """Log each environment variable that looks like a setting but is ignored."""
    for name, correct in misspelled_variables(os.environ).items():
        log.warning("variable_ignored name=%s rename_to=%s", name, correct)
