"""Advice on what is probably a mistake, but can also happen in a correct program."""

import contextlib
import logging
import sys


def log_hint(log: logging.Logger, template: str, *args: object) -> None:
    """Log at INFO, or to stderr if the program has not set up logging, which would hide that."""
    if log.hasHandlers():
        log.info(template, *args)
    elif log.isEnabledFor(logging.WARNING) and sys.stderr is not None:
        with contextlib.suppress(OSError, ValueError):  # stderr is closed
            sys.stderr.write(f"{template % args}\n")
