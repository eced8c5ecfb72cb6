"""Records the metrics of real nodes, and has promtool evaluate the shipped alert rules on them.

The rules wait for minutes or hours, so the time axis is scaled in two ways. Each scrape, of which
there is one per second, stands for five seconds. And `extend` continues the present state for as
long as a rule needs: gauges keep their values, ages grow, and counters keep their recent rates.
"""

import re
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families as parse_metrics

from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE
from tests.metrics.promtool import assert_rule_tests_pass

STEP_S = 5
RATE_SCRAPES = 6
"""The number of scrapes from which `extend` takes the rates."""

_MAX_NAMESPACES = 10
"""promtool fails a query at 10,000 samples, and a subquery has up to 90 for each series.

A Prometheus server allows 50 million by default.
"""

_QUERIED = set(re.findall(r"\b(?:shard_coordinator|process)_\w+", ALERTS_FILE.read_text()))
_QUERIED.add("shard_coordinator_claims_open")  # a row waits for it
_COUNTER = re.compile(r"\w+_(total|bucket)\{")
_AGE = re.compile(r"\w+_(unsaved|oldest|contact)_seconds\{")


class _Scrape(NamedTuple):
    at: float
    values: dict[str, float]


class Recording:
    """The series that Prometheus would collect, and what the rules must make of them."""

    def __init__(self) -> None:
        self.scrapes: list[_Scrape] = []
        self._steps = 0
        self._series: dict[str, list[str]] = {}
        """Each series' values, in promtool's notation."""
        self._added: dict[str, float] = defaultdict(float)
        """What `extend` has added to each counter."""
        self._checks: list[dict[str, object]] = []
        self._namespaces: set[str] = set()

    def add(self, responses: dict[str, str | None]) -> None:
        """Record one scrape: by node, its metrics, or None if it did not respond."""
        values = {}
        for node, text in responses.items():
            target = f'job="shard-coordinator",instance="{node}"'
            values[f"up{{{target}}}"] = float(text is not None)
            for family in parse_metrics(text or ""):
                for sample in family.samples:
                    if sample.name in _QUERIED and self._admit(sample.labels.get("namespace")):
                        labels = "".join(f',{key}="{v}"' for key, v in sample.labels.items())
                        values[f"{sample.name}{{{target}{labels}}}"] = sample.value
        last = self.scrapes[-1].values if self.scrapes else {}
        for name in [name for name in self._added if values.get(name, -1) < last.get(name, 0)]:
            del self._added[name]  # the counter was reset
        self.scrapes.append(_Scrape(time.monotonic(), values))
        texts = {name: f"{value + self._added.get(name, 0):f}" for name, value in values.items()}
        self._append(texts | dict.fromkeys(last.keys() - values.keys(), "stale"), steps=1)

    def _admit(self, namespace: str | None) -> bool:
        """Return whether to record a series: it has no namespace, or one of the first seen."""
        if namespace and len(self._namespaces) < _MAX_NAMESPACES:
            self._namespaces.add(namespace)
        return not namespace or namespace in self._namespaces

    def extend(self, minutes: int) -> None:
        """Continue the state of the last scrapes."""
        first, last = self.scrapes[-RATE_SCRAPES], self.scrapes[-1]
        steps, texts = minutes * 60 // STEP_S, {}
        stride = 3 if minutes < 60 else 12  # promtool loads at most 10,000 samples per query
        for name, value in last.values.items():
            per_s = max(0.0, value - first.values.get(name, 0.0)) / (last.at - first.at)
            start, growth = value + self._added.get(name, 0), 0.0
            if _COUNTER.match(name):
                growth = per_s * STEP_S
                self._added[name] += growth * steps
            elif _AGE.match(name) and per_s > 0.5:
                growth = STEP_S
            samples = (f"{start + growth * step:f}" for step in range(stride, steps + 1, stride))
            texts[name] = " ".join(f"_x{stride - 1} {sample}" for sample in samples)
        self._append(texts, steps)

    def _append(self, texts: dict[str, str], steps: int) -> None:
        for name in texts.keys() - self._series.keys():
            self._series[name] = [f"_x{self._steps}"] if self._steps else []
        for name, values in self._series.items():
            values.append(texts.get(name, f"_x{steps}"))
        self._steps += steps

    def has(self, pattern: str) -> bool:
        """Whether a series that matches the pattern was above zero in the last scrape."""
        values = self.scrapes[-1].values
        return any(value > 0 and re.search(pattern, name) for name, value in values.items())

    def expect_firing(self, alerts) -> None:
        """Expect these alerts to fire now. Alerts are named without their common prefix."""
        samples = [{"labels": f'{{alertname="{ALERT_PREFIX}{a}"}}', "value": 1} for a in alerts]
        self._expect(f'ALERTS{{alertstate="firing",alertname=~"{_any_of(alerts)}"}}', samples)

    def expect_no_page(self, *, besides=(), so_far: bool = False) -> None:
        """Expect no other alert of severity `page` to fire now, or at any time so far."""
        pages = f'ALERTS{{alertstate="firing",severity="page",alertname!~"{_any_of(besides)}"}}'
        self._expect(f"max_over_time({pages}[2d])" if so_far else pages, [])

    def _expect(self, query: str, samples: list) -> None:
        at = f"{(self._steps - 1) * STEP_S}s"
        expr = f"group by (alertname) ({query})"
        self._checks.append({"expr": expr, "eval_time": at, "exp_samples": samples})

    def verify(self, folder: Path) -> None:
        """Have promtool check all expectations."""
        series = [{"series": name, "values": " ".join(v)} for name, v in self._series.items()]
        test = {"interval": f"{STEP_S}s", "input_series": series, "promql_expr_test": self._checks}
        # Evaluating a day at every step would take minutes. A result is valid for five minutes.
        every_s = STEP_S * min(48, 1 + self._steps // 200)
        suite = {"rule_files": [str(ALERTS_FILE)], "evaluation_interval": f"{every_s}s"}
        assert_rule_tests_pass(folder, suite | {"tests": [test]})


def _any_of(alerts) -> str:
    return "|".join(ALERT_PREFIX + alert for alert in alerts)
