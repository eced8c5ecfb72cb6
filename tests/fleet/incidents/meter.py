"""Adds up the time for which each tenant has worked."""

from collections import defaultdict
from collections.abc import Collection, Mapping


class WorkMeter:
    """A tenant's *rate* is the share of its demand that is served, from 0 to 1."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._changed_at = now
        self._rates: Mapping[str, float] = {}
        self._worked_s: defaultdict[str, float] = defaultdict(float)

    def set_rates(self, rates: Mapping[str, float], now: float) -> None:
        """Use these rates from now on. A tenant without one does not work."""
        for key, rate in self._rates.items():
            self._worked_s[key] += rate * (now - self._changed_at)
        self._rates = rates
        self._changed_at = now

    def lost(self, keys: Collection[str], now: float) -> float:
        """Return the share of these tenants' time without work; 0 if there are none."""
        if not keys:
            return 0.0
        self.set_rates(self._rates, now)
        worked_s = sum(self._worked_s[key] for key in keys)
        share = 1.0 - worked_s / len(keys) / (now - self._began_at)
        return abs(round(share, 9))  # the sums have rounding errors of either sign
