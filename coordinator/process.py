"""Runs a node as a process: signals, systemd notifications and reloads.

SIGTERM and SIGINT transfer leadership and stop the node. SIGHUP reloads log settings, tokens and
certificates.

The watchdog and the liveness probe check only local progress, so that a partition does not restart
every node.
"""

import asyncio
import logging
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from coordinator.config.settings import Settings, SettingsError
from coordinator.leader.slow_machine import hand_over_when_starved
from coordinator.logs import line_counts, set_up_logs, write_plain
from coordinator.node import InvalidFilesError, Node, StartError
from coordinator.runtime.fd_limits import raise_limit
from coordinator.runtime.systemd import Notifier
from coordinator.validation import Findings, validate
from coordinator.watchdog import Watchdog

log = logging.getLogger("coordinator.process")

RELOADABLE_SECTIONS: Final = frozenset({"log"})
"""Settings sections that take effect without a restart."""
_CATCH_UP_POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOptions:
    """Settings and command-line options of a node."""

    settings: Settings
    load: Callable[[], Settings]
    """Reads the settings again. Raises SettingsError."""
    bootstrap: bool = False
    former_id: str | None = None
    on_start: Callable[[Node], None] = lambda _: None
    """Called once the node's ports are open."""
    node_type: type[Node] = Node


async def run(options: StartOptions) -> int:
    """Run a node until it is stopped or fails, and return the exit status."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    reload_requested = asyncio.Event()
    loop.add_signal_handler(signal.SIGHUP, reload_requested.set)
    notifier = Notifier(os.environ)
    raise_limit(options.settings.limits.connections)
    try:
        node = options.node_type(
            options.settings, bootstrap=options.bootstrap, former_id=options.former_id
        )
        set_up_logs(
            options.settings.log.level, options.settings.log.format, partial(_log_context, node)
        )
        node.store.stats.log_lines = line_counts
        node.gc_tuner.install(loop)
        await node.start()
    except StartError as error:
        write_plain(f"shard-coordinator: {error}\n")
        return 2 if isinstance(error, InvalidFilesError) else 1
    options.on_start(node)
    comparing = loop.create_task(_log_unapplied_once_current(node))
    reloading = loop.create_task(Reloader(node, options, notifier).serve(reload_requested))
    store, name = node.store, options.settings.node.name
    watchdog = Watchdog(store.stats, notifier, store.consensus.status, name)
    watchdog.start()
    handing_over = loop.create_task(hand_over_when_starved(node.leader, store))
    notifier.ready()
    stop_requested = loop.create_task(stopping.wait())
    failed = node.fatal
    if failed is None:  # set by start()
        raise AssertionError
    await asyncio.wait((stop_requested, failed), return_when=asyncio.FIRST_COMPLETED)
    comparing.cancel()
    reloading.cancel()
    handing_over.cancel()
    notifier.stopping()
    if not failed.done():
        await node.transfer_leadership()
    stop_requested.cancel()
    watchdog.stop()
    await node.stop()
    notifier.close()
    return 1 if failed.done() else 0


def _log_context(node: Node) -> dict[str, str | int]:
    """Return the fields added to every log record."""
    term = node.store.consensus.status().term
    revision = node.store.state.next_revision - 1
    return {"node": node.settings.node.name, "term": term, "revision": revision}


async def _log_unapplied_once_current(node: Node) -> None:
    """Wait until the node has caught up, because an earlier state may have other policies."""
    while True:
        status = node.store.consensus.status()
        has_state = node.store.state.cluster_id is not None and status.leader is not None
        if has_state and status.applied_index == status.commit_index:
            break
        await asyncio.sleep(_CATCH_UP_POLL_S)
    _log_unapplied(node)


def _log_unapplied(node: Node) -> None:
    for name, text in node.config_report.unapplied(node.store.state).items():
        log.warning("settings_not_applied namespace=%s why=%r", name, text)


class Reloader:
    """Handles SIGHUP."""

    def __init__(self, node: Node, options: StartOptions, notifier: Notifier) -> None:
        self._node = node
        self._options = options
        self._notifier = notifier

    async def serve(self, requested: asyncio.Event) -> None:
        """Reload whenever the event is set, until cancelled."""
        while await requested.wait():
            requested.clear()
            self._notifier.reloading()
            try:
                await self.reload()
            except Exception:  # a bug must not stop later reloads
                log.exception("reload_failed")
            self._notifier.ready()

    async def reload(self) -> None:
        """Reload, and log which changes need a restart. Invalid settings are not applied."""
        self._node.reload()
        settings, findings = await asyncio.to_thread(self._read)
        self._node.config_report.settings_errors = findings.errors
        for message in findings.warnings:
            log.warning("reload_warning why=%r", message)
        for message in findings.errors:
            log.error("reload_refused fault=%r", message)
        if not findings.errors:
            self._apply(settings)

    def _read(self) -> tuple[Settings, Findings]:
        try:
            settings = self._options.load()
        except SettingsError as error:
            return self._options.settings, Findings(error.errors)
        if changed_sections(self._options.settings, settings) <= RELOADABLE_SECTIONS:
            return settings, Findings(())  # the node itself checks the files that it uses
        return settings, validate(settings)

    def _apply(self, settings: Settings) -> None:
        set_up_logs(settings.log.level, settings.log.format, partial(_log_context, self._node))
        self._node.config_report.listed_peers = settings.node.peers
        self._node.config_report.listed_namespaces = settings.namespaces
        log.info("reloaded log_level=%s", settings.log.level)
        _log_unapplied(self._node)
        in_effect = self._options.settings
        # A restart would not apply an edit of a namespace that exists.
        existing = self._node.store.state.namespaces
        namespaces = {
            name: settings.namespaces.get(name, config) if name in existing else config
            for name, config in in_effect.namespaces.items()
        }
        in_effect = msgspec.structs.replace(in_effect, namespaces=namespaces)
        if settings.node.peers == self._members():
            node = msgspec.structs.replace(in_effect.node, peers=settings.node.peers)
            in_effect = msgspec.structs.replace(in_effect, node=node)
        if needs_restart := changed_sections(in_effect, settings) - RELOADABLE_SECTIONS:
            log.warning("reload_needs_restart sections=%s", ",".join(sorted(needs_restart)))

    def _members(self) -> dict[str, str]:
        """Return the Raft addresses in use, which follow the changes of members."""
        own = self._options.settings.node
        peers = self._node.store.consensus.status().peers
        return {own.name: own.peers[own.name]} | {peer.name: peer.address for peer in peers}


def changed_sections(before: Settings, after: Settings) -> set[str]:
    """Return the names of the sections that differ."""
    return {
        field.name
        for field in msgspec.structs.fields(Settings)
        if getattr(before, field.name) != getattr(after, field.name)
    }
