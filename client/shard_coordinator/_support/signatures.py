"""Reads the signatures of users' functions."""

import functools
import inspect
from annotationlib import Format
from typing import Final

signature_of: Final = functools.partial(inspect.signature, annotation_format=Format.FORWARDREF)
"""Unlike `inspect.signature`, it accepts annotations whose names only a type checker imports."""
