"""Runs each balancing rule at several tolerances, on snapshots of constant loads.

Any rule balances better if it may move more. A comparison of defaults alone would therefore show
mostly whose thresholds are tighter.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from statistics import fmean, median
from typing import Final, NamedTuple

from bench.balance.methods import Hashing, MergifyRule, Method, UberRule, run_until_stable
from bench.balance.ours import OurBalancer, OurPlanner
from bench.balance.placement import Placement, hottest_load_bound
from tests.rig.load_snapshots import Snapshot, choose_executor_counts
from tests.rig.results import Table, print_progress


class Score(NamedTuple):
    """The result of one method in one case. Lower is better."""

    excess: float
    """The fraction by which the hottest executor is above the lower bound."""
    move_count: int
    moved_ratio: float
    """The moved load as a fraction of all load."""


class Variant(NamedTuple):
    """A rule with one choice of thresholds."""

    rule: str
    thresholds: tuple[float, ...]
    create: Callable[[], Method]
    is_default: bool

    @property
    def label(self) -> str:
        """Its name in a table, in bold for a rule's defaults."""
        numbers = ", ".join(f"{threshold:g}" for threshold in self.thresholds)
        text = f"{self.rule}: {numbers}" if numbers else self.rule
        return f"**{text}**" if self.is_default else text


def _variants(
    rule: str, create: Callable[..., Method], choices: Sequence[tuple[float, ...]]
) -> Iterator[Variant]:
    for thresholds in choices:
        is_default = create(*thresholds) == create()
        yield Variant(rule, thresholds, partial(create, *thresholds), is_default)


_GAPS: Final = ((0.4, 0.2), (0.2, 0.1), (0.1, 0.05), (0.05, 0.025))
_RATIOS: Final = ((1.15, 0.9), (1.05, 0.95), (1.02, 0.98))
_MARKS: Final = ((1.25, 1.1, 0.035), (1.05, 1.03, 0.035), (1.05, 1.03, 0.01), (1.05, 1.03, 0.003))
HASHING: Final = Variant("Hashing", (), Hashing, is_default=False)
VARIANTS: Final = (
    HASHING,
    *_variants("Ours", OurBalancer, _GAPS),
    *_variants("Our fine tuning", OurPlanner, _GAPS),
    *_variants("Uber", UberRule, _RATIOS),
    *_variants("Uber, no guard", partial(UberRule, is_guarded=False), _RATIOS),
    *_variants("Mergify", MergifyRule, _MARKS),
)
"""Each rule's variants, from the loosest to the tightest."""

Scores = dict[Variant, list[Score]]
"""For each variant, its score in each case."""


def score_snapshots(snapshots: Sequence[Snapshot]) -> Scores:
    """Run each variant from a hashed placement until it stops, on two fleet sizes per snapshot."""
    scores: Scores = {variant: [] for variant in VARIANTS}
    for snapshot in snapshots:
        for count in choose_executor_counts(snapshot):
            print_progress(f"{snapshot.name} on {count}")
            bound = hottest_load_bound(snapshot.loads, count)
            hashed = Placement.by_hash(snapshot.loads, count).owner_by_key
            for variant, own in scores.items():
                end = run_until_stable(variant.create(), Placement(snapshot.loads, hashed, count))
                own.append(Score(end.hottest_load / bound - 1.0, end.move_count, end.moved_ratio))
    return scores


def snapshot_table(scores: Scores) -> Table:
    """Summarise all cases. A few can have most of the moves, so the median is given too."""
    lines = []
    for variant, own in scores.items():
        excesses, moves, moved_ratios = zip(*own, strict=True)
        lines.append(
            [
                variant.label,
                f"{100 * fmean(excesses):.1f} % ({100 * max(excesses):.1f})",
                f"{median(moves):,.0f} ({fmean(moves):,.0f})",
                f"{100 * fmean(moved_ratios):.0f} %",
            ]
        )
    head = ["Excess: mean (worst)", "Moves: median (mean)", "Moved load: mean"]
    return Table([f"{len(scores[HASHING])} cases", *head], lines)
