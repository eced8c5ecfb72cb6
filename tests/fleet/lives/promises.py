"""Samples a life, and judges it by what a user would assume."""

import asyncio
import re
from collections import Counter
from enum import Enum
from typing import NamedTuple

SAMPLE_S = 5
RECOVERY_S = 60
REPORT_S = 120
SETTLE_MAX_S = 300
REST_S = 90
LASTING_SAMPLES = 4


class Promise(Enum):
    NO_ALARM = "A healthy fleet fails no check, fires no alert and gets no false advice."
    RESTS = "At rest, it moves nothing."
    RECOVERS = "A minute after an event, tenants run, workers are ready and the fleet is even."
    FEW_RESTARTS = "Tenants restart at most 1.5 times as often as an event needs, plus once."
    ISOLATES = "A broken tenant restarts no healthy one."
    REPORTS = "A fault is reported with its cause, and its repair is noticed, within two minutes."


class Breach(NamedTuple):
    promise: Promise
    event: str
    detail: str


class Sample(NamedTuple):
    at: float
    holds: list
    down: int
    unready: list
    is_uneven: bool
    is_full: bool

    @property
    def reported(self):
        return [hold for hold in self.holds if hold.severity != "info"]

    @property
    def alarms(self):
        """What is reported, although the fleet is large enough."""
        return [] if self.is_full else [f"{one.kind}/{one.reason}" for one in self.reported]

    @property
    def is_settled(self):
        return not (self.down or self.is_uneven or self.reported)


class Judge:
    def __init__(self, fleet):
        self.event = "start"
        self.breaches = []
        self.samples = []
        self._fleet = fleet

    def record(self, promise, detail):
        self.breaches.append(Breach(promise, self.event, f"{detail}, at {self._fleet.counts()}"))
        self._fleet.trace(f"BROKEN {promise.name}: {detail}")

    async def watch(self):
        fleet, traced = self._fleet, None
        while True:
            await asyncio.sleep(SAMPLE_S)
            holds, down = await fleet.operator.holds(), len(fleet.down())
            healths = (worker.executor.health() for worker in fleet.serving())
            unready = [health.reason for health in healths if not health.is_ready]
            self.samples.append(
                Sample(fleet.now(), holds, down, unready, not fleet.is_even(), fleet.is_full())
            )
            messages = [f"{hold.severity}: {hold.message}" for hold in holds]
            line = re.sub(r"in \d+ s", "later", f"{fleet.counts()} {down=} {unready} {messages}")
            if line != traced:
                fleet.trace(line)
                traced = line

    async def settle(self, *, after_fault=False):
        """Wait until the fleet has recovered, and record what was late."""
        began_at = self._fleet.now()
        limits = dict.fromkeys(("down", "is_uneven", "unready"), (Promise.RECOVERS, RECOVERY_S))
        if after_fault:
            limits["alarms"] = (Promise.REPORTS, REPORT_S)
        await asyncio.sleep(RECOVERY_S + SAMPLE_S)
        while self._fleet.now() < began_at + SETTLE_MAX_S:
            if not any(getattr(one, field) for one in self.samples[-2:] for field in limits):
                break
            await asyncio.sleep(SAMPLE_S)
        for field, (promise, limit_s) in limits.items():
            late = [one for one in self._since(began_at + limit_s) if getattr(one, field)]
            if len(late) > 1:
                value, late_s = getattr(late[-1], field), late[-1].at - began_at
                self.record(promise, f"{field}={value} after {late_s:.0f} s")

    async def rest(self):
        fleet = self._fleet
        self.event, began_at = "rest", fleet.now()
        if not self.samples[-1].is_settled or fleet.is_full():
            return
        await asyncio.sleep(REST_S)
        if moves := fleet.starts_since(began_at):
            self.record(Promise.RESTS, f"{moves} moves")
        self.check_no_alarm(began_at)
        for name in await self.alerts():
            self.record(Promise.NO_ALARM, f"alert {name}")
        for hold in self.samples[-1].holds:
            if hold.reason in ("capacity", "floor") and fleet.is_even():
                self.record(Promise.NO_ALARM, hold.message)

    async def watch_fault(self, wrong_kind, *, must_report=True):
        """Let a fault last. A hold of `wrong_kind` would blame something else."""
        began_at = self._fleet.now()
        await asyncio.sleep(self._fleet.spec.fault_s)
        samples, later = self._since(began_at), self._since(began_at + REPORT_S)
        early = samples[: REPORT_S // SAMPLE_S + 1]
        silent = sum(not one.reported for one in later)
        if must_report and not any(one.reported for one in early):
            self.record(Promise.REPORTS, "not reported")
        elif must_report and silent >= LASTING_SAMPLES:
            self.record(Promise.REPORTS, f"the report has gaps of {silent * SAMPLE_S} s")
        wrong = [hold for one in samples for hold in one.reported if hold.kind == wrong_kind]
        if len(wrong) >= LASTING_SAMPLES:
            self.record(Promise.REPORTS, f"wrong blame: {wrong[-1].message}")
        if self._fleet.serving() and sum(one.down > 0 for one in later) > 0.75 * len(later):
            self.record(Promise.RECOVERS, "tenants stay down beside a healthy worker")

    def check_no_alarm(self, since):
        counts = Counter(alarm for sample in self._since(since) for alarm in sample.alarms)
        for alarm, count in counts.items():
            if count >= LASTING_SAMPLES:
                self.record(Promise.NO_ALARM, f"{alarm} for {count * SAMPLE_S} s")

    def check_starts(self, since, needed):
        if (count := self._fleet.starts_since(since)) > 1.5 * needed + 1:
            self.record(Promise.FEW_RESTARTS, f"{count} starts for {needed}")

    async def alerts(self):
        """The alerts on balance that read no hold, and are pending. Their `for` is not awaited."""
        cluster = self._fleet.cluster
        response = await cluster.transport().request(
            "GET", f"{cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        text = response.body.decode()
        assert "shard_coordinator_hold" in text
        blocked = set(re.findall(r'balance_blocked\{.*"(\w+)"\} 1', text))
        gaps = re.findall(r"fleet_spread_gap_ratio\{.*\} (\S+)", text)
        pending = {
            "BlockedByFloor": "floor" in blocked,
            "Blocked": blocked & {"pinned", "no_target", "stale_data", "ceiling"},
            "Uneven": any(float(gap) > 0.3 for gap in gaps),
        }
        return [name for name, is_pending in pending.items() if is_pending]

    def _since(self, at):
        return [sample for sample in self.samples if sample.at >= at]
