"""Decides whether a metric is flat over time, using linear regression.

Nearby samples are strongly correlated, so each minute counts as one point. Adjacent minutes are
correlated too, so the slope's error is widened by the autocorrelation of the residuals. A metric is
flat if the slope's 95 % confidence interval reaches down to negligible growth and stays below the
leak threshold. The second condition stops a noisy metric from passing.

The soak test, which runs real nodes for a long time, uses this to detect leaks.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import sqrt
from statistics import fmean, linear_regression, pvariance
from typing import Final

MINUTE_S: Final = 60.0
AUTOCORRELATION_MAX: Final = 0.9
"""The cap on autocorrelation, because an estimate from 20 points is itself uncertain."""


@dataclass(frozen=True, slots=True)
class Trend:
    """A linear fit over time."""

    mean: float
    per_hour: float
    error_per_hour: float
    """Half of the slope's 95 % confidence interval."""

    def is_flat(self, negligible_per_hour: float, leak_per_hour: float) -> bool:
        """Return whether growth is negligible and a leak can be ruled out."""
        least = self.per_hour - self.error_per_hour
        most = self.per_hour + self.error_per_hour
        return least <= negligible_per_hour and most < leak_per_hour


def fit_trend(points: Sequence[tuple[float, float]]) -> Trend:
    """Fit time-ordered (seconds, value) pairs. Fewer than four minutes count as flat."""
    values = _means_per_minute(points)
    mean = fmean(values) if values else 0.0
    if len(values) < 4:
        return Trend(mean, per_hour=0.0, error_per_hour=0.0)
    hours = [minute / 60 for minute in range(len(values))]
    slope, intercept = linear_regression(hours, values)
    residuals = [
        value - (intercept + slope * hour) for hour, value in zip(hours, values, strict=True)
    ]
    # The standard error of a least-squares slope, widened for correlated residuals.
    freedom = len(values) - 2
    residual_variance = sum(residual**2 for residual in residuals) / freedom
    standard_error = sqrt(residual_variance / (len(hours) * pvariance(hours)))
    autocorrelation = _autocorrelation(residuals)
    standard_error *= sqrt((1.0 + autocorrelation) / (1.0 - autocorrelation))
    return Trend(mean, per_hour=slope, error_per_hour=_student_t(freedom) * standard_error)


def _means_per_minute(points: Sequence[tuple[float, float]]) -> list[float]:
    by_minute = defaultdict(list)
    for seconds, value in points:
        by_minute[seconds // MINUTE_S].append(value)
    return [fmean(values) for values in by_minute.values()]


def _autocorrelation(residuals: Sequence[float]) -> float:
    """Return the lag-1 autocorrelation of the residuals, at least 0."""
    sum_of_squares = sum(residual**2 for residual in residuals)
    if sum_of_squares <= 0.0:
        return 0.0
    estimate = sum(earlier * later for earlier, later in pairwise(residuals)) / sum_of_squares
    return min(AUTOCORRELATION_MAX, max(0.0, estimate))


def _student_t(freedom: int) -> float:
    """Approximate Student's t for a 95 % interval, within 1 % from ten degrees of freedom."""
    return 1.96 + 2.4 / freedom + 3.0 / freedom**3
