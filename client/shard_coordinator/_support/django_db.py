"""Finds Django's database module without importing it."""

import sys
from typing import Any


def django_db() -> Any:
    """Return `django.db`, if the program has loaded and configured it."""
    db = sys.modules.get("django.db")
    is_loaded = hasattr(db, "close_old_connections")
    return db if is_loaded and sys.modules["django.conf"].settings.configured else None
