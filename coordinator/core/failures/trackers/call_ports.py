"""Finds the executors whose ports for calls cannot be reached.

A router alone cannot tell whose network is at fault, and neither can another executor, because a
firewall may let only routers reach these ports. So three parties must agree:

1. A router reports that a port gives no response. The leader then *doubts* that port.
2. The leader asks a few other executors, the *witnesses*, to try it. None of another machine gets
   through. A failure counts only if the router does reach that witness, and reaches at least as
   many executors as it misses. Otherwise a move would not help its calls.
3. The doubted executor reports that it hears no router of another machine.

A witness and the doubted executor then form a pair, which `broken_links` confirms as it does for
web workers. Witnesses get the address from the executor's record, and never from the router.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from coordinator.core.failures.trackers.broken_links import Peer, round_scale
from coordinator.core.model.reports import PORTS_MAX, PortsReport, RouterReport
from coordinator.core.model.types import Executor
from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

CURRENT_S: Final = 10.0
"""For how long a router's report counts as current. It repeats the report every 3 s."""
DOUBT_S: Final = 30.0
"""For how long a doubt outlasts the last report. A short-lived router may send only one."""
ALONE_S: Final = 5.0
"""An executor that has heard no other machine for so long agrees. Routers ping every second."""
WITNESSES_WAIT_S: Final = 8.0
"""The time that witnesses get to confirm a failure, before operators hear that none has."""

_WITNESSES: Final = 3  # one may be busy, or have an older release
_FURTHER_WITNESSES: Final = 2
_ROUTERS_MAX: Final = 32  # kept for each doubt


class _Witnesses(NamedTuple):
    """The executors that try one port."""

    reached: tuple[str, ...] = ()
    """Those that the router reaches. Only their failures count."""
    hosts: int = 0
    """The number of their hosts."""
    further: tuple[str, ...] = ()
    """A single such host may be the router's own, and share its fault. So these try too."""
    router: str = ""
    """The ID of the router for whose report they were chosen."""
    chosen_at: float = -inf

    @property
    def names(self) -> tuple[str, ...]:
        return self.reached + self.further


class _Router(NamedTuple):
    host: str
    reported_at: float


@dataclass(slots=True)
class _Doubt:
    address: str
    witnesses: _Witnesses = field(default_factory=_Witnesses)
    routers: dict[str, _Router] = field(default_factory=dict)
    """Those that miss the port, by ID."""
    reached_by: set[str] = field(default_factory=set)
    """The witnesses of other machines whose last attempt has succeeded."""
    is_alone: bool = False

    @property
    def stands(self) -> bool:
        """Whether no other machine is known to reach the port, and its executor has said so."""
        return self.is_alone and not self.reached_by


class MissedPort(NamedTuple):
    """A port that routers have failed to reach for a while, although its executor runs."""

    executor: str
    router_hosts: list[str]
    is_closed_to_all: bool
    """False if another machine reaches it, or if its executor is too old to tell."""


class PortTracker:
    """One namespace's doubted ports. Without a router's report, it holds nothing."""

    def __init__(self) -> None:
        self.doubts: Final[dict[str, _Doubt]] = {}
        """By executor."""
        self._targets: Final[dict[str, set[str]]] = {}
        """By witness, the executors whose ports it tries."""
        self._peers: Final[dict[str, Peer]] = {}
        """The doubted executors and the witnesses."""

    def record_router(
        self,
        namespace: NamespaceState,
        report: RouterReport,
        now: float,
        *,
        silent: Container[str],
        cut_off: Container[str],
    ) -> None:
        """Doubt the ports that a router cannot reach, and choose their witnesses."""
        for name in self.doubts.keys() - report.unreachable.keys():
            self._drop_routers(name, [report.router])

        def serving(name: str) -> Executor | None:
            record = namespace.executors.get(name)
            return record if record and record.profile.call_address and name not in silent else None

        missed = {
            name: record
            for name, address in report.unreachable.items()
            if (record := serving(name)) and record.profile.call_address == address
        }
        names = (name for name in dict.fromkeys(report.reached) if name not in missed)
        reached = [*filter(None, map(serving, names))]
        if len(reached) < sum(name not in cut_off for name in missed):
            reached = []
        others: list[Executor] | None = None
        for name, record in missed.items():
            doubt = self._doubt(record, report, now)
            chosen = _elsewhere(reached, record, _WITNESSES) or reached[:_WITNESSES]
            hosts, old = len({one.profile.host for one in chosen}), doubt.witnesses
            # Each change begins the attempts again, so many routers must not take turns.
            if old.router != report.router and hosts <= old.hosts and _is_current(old, now):
                continue
            further: list[Executor] = []
            if hosts < 2:
                if others is None:
                    others = _on_other_machines(
                        filter(None, map(serving, namespace.executors)), reached
                    )
                further = _elsewhere(others, record, _FURTHER_WITNESSES)
            witnesses = _Witnesses(_names(chosen), hosts, _names(further), report.router, now)
            self._set_witnesses(name, witnesses)

    def _doubt(self, record: Executor, report: RouterReport, now: float) -> _Doubt:
        doubt = self.doubts.get(record.id)
        if doubt is None or doubt.address != record.profile.call_address:
            self._end_doubt(record.id)
            doubt = self.doubts[record.id] = _Doubt(record.profile.call_address)
        doubt.routers.pop(report.router, None)  # so that the oldest report is the first
        doubt.routers[report.router] = _Router(report.host, now)
        if len(doubt.routers) > _ROUTERS_MAX:
            del doubt.routers[next(iter(doubt.routers))]
        return doubt

    def _drop_routers(self, name: str, routers: list[str]) -> None:
        for router in routers:
            self.doubts[name].routers.pop(router, None)
        if not self.doubts[name].routers:
            self._end_doubt(name)

    def _end_doubt(self, name: str) -> None:
        if name in self.doubts:
            self._set_witnesses(name, _Witnesses())
            del self.doubts[name]
            self._forget_if_uninvolved(name)

    def _set_witnesses(self, name: str, witnesses: _Witnesses) -> None:
        doubt = self.doubts[name]
        for dismissed in set(doubt.witnesses.names).difference(witnesses.names):
            doubt.reached_by.discard(dismissed)
            self._targets[dismissed].discard(name)
            if not self._targets[dismissed]:
                del self._targets[dismissed]
            self._forget_if_uninvolved(dismissed)
        for witness in witnesses.names:
            self._targets.setdefault(witness, set()).add(name)
        doubt.witnesses = witnesses

    def _forget_if_uninvolved(self, executor: str) -> None:
        if not self._is_involved(executor):
            self._peers.pop(executor, None)

    def to_check(self, executor: str) -> list[str] | None:
        """The addresses that the executor must try; None if the leader needs no report from it."""
        if not self._is_involved(executor):
            return None
        targets = nsmallest(PORTS_MAX, self._targets.get(executor, ()))
        return [self.doubts[name].address for name in targets]

    def _is_involved(self, executor: str) -> bool:
        return executor in self.doubts or executor in self._targets

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Record the heartbeat of a doubted executor or a witness."""
        name, report = heartbeat.executor, heartbeat.body.ports or PortsReport()
        if name in self.doubts and self.doubts[name].address != heartbeat.profile.call_address:
            self._end_doubt(name)  # the executor has restarted
        if not self._is_involved(name):
            return
        peer = self._peers[name] = Peer.after(namespace, heartbeat, self._peers.get(name))
        if (own := self.doubts.get(name)) is not None:
            own.is_alone = report.alone_s >= ALONE_S
        machine, reached = _machine(namespace.executors[name]), set(report.reached)
        ages: dict[str, float] = {}
        for target in self._targets.get(name, ()):
            doubt, record = self.doubts[target], namespace.executors.get(target)
            doubt.reached_by.discard(name)
            if doubt.address in reached and record is not None and _machine(record) != machine:
                doubt.reached_by.add(name)
            elif doubt.address in report.unreachable and doubt.stands:
                ages[target] = report.unreachable[doubt.address]
        peer.record_failures(ages, self._peers.get)

    def forget(self, executor: str) -> None:
        """Drop what is known of an incarnation that has ended."""
        self._end_doubt(executor)
        self._peers.pop(executor, None)
        for target in self._targets.get(executor, ()):
            self.doubts[target].reached_by.discard(executor)

    def forget_old(self, now: float) -> None:
        """End the doubts that no router has repeated."""
        for name, doubt in list(self.doubts.items()):
            routers = doubt.routers.items()
            self._drop_routers(
                name, [id_ for id_, one in routers if now - one.reported_at > DOUBT_S]
            )

    def pairs(self, live: Container[str]) -> dict[Pair, bool]:
        """The live witnesses with the executors that they miss, and whether each is confirmed."""
        return {
            (witness, name): failure.is_confirmed
            for name, doubt in self.doubts.items()
            if name in live and doubt.stands
            for witness in doubt.witnesses.reached
            if witness in live
            and (peer := self._peers.get(witness)) is not None
            and (failure := peer.failures.get(name)) is not None
        }

    def missed(self, namespace: NamespaceState, now: float) -> Iterator[MissedPort]:
        """Yield the ports that routers still miss after the witnesses have had their time."""
        wait_s = WITNESSES_WAIT_S * round_scale(namespace)
        for name, doubt in self.doubts.items():
            if (peer := self._peers.get(name)) is None:
                continue
            current = [one for one in doubt.routers.values() if now - one.reported_at <= CURRENT_S]
            if (
                current
                and min(peer.heard_at, current[-1].reported_at) >= peer.timely_since + wait_s
            ):
                yield MissedPort(name, sorted({one.host for one in current}), doubt.stands)


def endpoint_of(address: str) -> str:
    """Return `HOST:PORT` of a worker's address."""
    return address.rpartition("://")[2].partition("#")[0]


def _machine(record: Executor) -> tuple[str, str]:
    """Containers may share a `host`, and the executors of a test an IP address."""
    return record.profile.host, endpoint_of(record.profile.call_address).rpartition(":")[0]


def _elsewhere(records: list[Executor], target: Executor, count: int) -> list[Executor]:
    machine = _machine(target)
    return [*islice((one for one in records if _machine(one) != machine), count)]


def _on_other_machines(records: Iterator[Executor], reached: list[Executor]) -> list[Executor]:
    """Return one executor of each machine besides those of `reached`, from other hosts first."""
    taken, hosts = {*map(_machine, reached)}, {one.profile.host for one in reached}
    found: dict[tuple[str, str], Executor] = {}
    for record in sorted(records, key=lambda one: (one.profile.host in hosts, one.id)):
        found.setdefault(_machine(record), record)
    return [record for machine, record in found.items() if machine not in taken]


def _names(records: list[Executor]) -> tuple[str, ...]:
    return tuple(record.id for record in records)


def _is_current(witnesses: _Witnesses, now: float) -> bool:
    return now - witnesses.chosen_at <= CURRENT_S
