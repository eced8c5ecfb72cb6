"""Finds the tracing libraries that the program has set up, and keeps their faults from its calls.

The kit requires none of them. Routers and executors look for them at their ticks, so that a call
pays nothing for the search.
"""

# ruff: noqa: PLC0415 - a library is imported only if the program has imported it

import logging
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.routing.tracing.spans import SYSTEM, Library, Span

_log: Final = logging.getLogger("shard_coordinator.router")
_log_throttle: Final = LogThrottle(60.0)


class Tracers:
    """Those of one router or executor."""

    def __init__(self) -> None:
        self.libraries: list[Library] = []
        self._finders = {"opentelemetry.trace": _open_telemetry, "sentry_sdk": _sentry}
        self.find()

    def find(self) -> None:
        """Add the libraries that the program has set up by now."""
        for module in [name for name in self._finders if name in sys.modules]:
            try:
                library = self._finders[module]()
            except Exception as error:  # noqa: BLE001 - as of a version that lacks a name
                report_fault(error)
                continue
            if library is not None:
                del self._finders[module]
                self.libraries.append(library)

    def client(self, span: Span) -> Guarded:
        """Trace a call at its caller."""
        return Guarded(partial(library.client, span) for library in self.libraries)

    def server(self, span: Span) -> Guarded:
        """Trace a call at its owner."""
        return Guarded(partial(library.server, span) for library in self.libraries)

    def step(self, name: str) -> Guarded:
        """Trace a part of the current span."""
        return Guarded(partial(library.step, name) for library in self.libraries)


def link_to_current_span() -> str:
    """Return what a message keeps of its sender's trace. That is no baggage, as it is stored."""
    if "opentelemetry.trace" not in sys.modules:
        return ""
    try:
        if _has_open_telemetry():
            from shard_coordinator.routing.tracing import open_telemetry

            return open_telemetry.link_to_current_span()
    except Exception as error:  # noqa: BLE001 - as in `Tracers.find`
        report_fault(error)
    return ""


def _has_open_telemetry() -> bool:
    from opentelemetry import trace

    if isinstance(
        trace.get_tracer_provider(), trace.ProxyTracerProvider | trace.NoOpTracerProvider
    ):
        return False
    disabled = os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(",")
    return SYSTEM not in map(str.strip, disabled)


def _open_telemetry() -> Library | None:
    if not _has_open_telemetry():
        return None
    from shard_coordinator.routing.tracing.open_telemetry import OpenTelemetry

    return OpenTelemetry()


def _sentry() -> Library | None:
    import sentry_sdk

    if not sentry_sdk.get_client().is_active():
        return None
    from shard_coordinator.routing.tracing.sentry import Sentry

    return Sentry()


class Guarded:
    """Enters the libraries' context managers, and neither shows them errors nor lets any out."""

    __slots__ = ("_entered", "_makers")

    def __init__(self, makers: Iterable[Callable[[], AbstractContextManager[object]]]) -> None:
        self._makers: Final = makers
        self._entered: Final[list[AbstractContextManager[object]]] = []

    def __enter__(self) -> None:
        for make in self._makers:
            try:
                manager = make()
                manager.__enter__()
                self._entered.append(manager)
            except Exception as error:  # noqa: BLE001 - a sampler, a processor or a propagator
                report_fault(error)

    def __exit__(self, *_error: object) -> None:
        while self._entered:
            try:
                self._entered.pop().__exit__(None, None, None)
            except Exception as error:  # noqa: BLE001 - a processor or an exporter
                report_fault(error)


def report_fault(error: Exception) -> None:
    """Log that a call goes on without its trace."""
    if _log_throttle.allows(lease_now_s()):
        _log.warning("call_not_traced", exc_info=error)
