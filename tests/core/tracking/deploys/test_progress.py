"""Which joins and exits count as the progress of a deploy.

Each script begins with eight executors of version a, and has one word for every 10 s. `+b` starts
an executor of version b, `-a` ends one of version a, and `.` waits. The hold lasts 25 s. The result
has `#` for each word after which a deploy is in progress.
"""

import re
from collections import Counter

import pytest

from coordinator.core.tracking.deploys.progress import DeployTracker

HOLD_S = 25
SCRIPTS = {
    "new ones start first": ("+b -a +b -a +b -a . . .", "########."),
    "old ones stop first": ("-a +b -a +b -a +b . .", ".######."),
    "all new ones start first": ("+b+b+b+b -a . -a . -a . -a", "########"),
    "the deploy ends": ("+b -a-a-a-a -a-a-a-a", "##."),
    "a canary lasts": ("+b . . . .", "###.."),
    "a canary grows": ("+b +b +b +b +b", "###.."),
    "a scale-in beside a canary or another pool": ("+b . . . -a -a -a", "###...."),
    "the deploy resumes after a canary": ("+b . . . +b -a +b -a .", "###..####"),
    "it resumes with a stop": ("+b . . . -a +b -a +b", "###..###"),
    "the new version crashes": ("+b+b -b +b -b +b -b +b", "###...."),
    "its only executor crashes": ("+b -b +b -b +b -b +b", "#.#...."),
    "both versions crash": ("+b+b" + " -a+a-b+b" * 7, "####...."),
    "a withdrawn version is deployed later": ("+b -b . . +b", "#...#"),
    "a rollback": ("+b+b+b+b-a-a-a-a +a -b +a -b +a -b +a -b", "########."),
    "a rollback of a stuck rollout": ("+b+b+b-a-a . . . +a -b +a -b .", "###..####"),
    "a rollback of a complete deploy": ("+b-a-a-a-a-a-a-a-a . +a . . .", "..###."),
    "a rollback after an old one was replaced": ("+b-a+a +b+b+b-a-a-a +a -b +a -b", "######"),
    "a third version replaces both": ("+b+b-a . . . +c -b +c -b +c -a .", "###.#######"),
}


@pytest.mark.parametrize(("script", "expected"), SCRIPTS.values(), ids=SCRIPTS)
def test_the_hold_counts_from_the_last_progress(script, expected):
    tracker, counts, newest, result = DeployTracker(), Counter(a=8), "a", ""
    tracker.observe(counts, newest, HOLD_S, now=-100)
    for step, word in enumerate(script.split()):
        tracker.observe(counts, newest, HOLD_S, now=10 * step)
        for sign, version in re.findall(r"([+-])(\w)", word):
            counts += {version: 1 if sign == "+" else -1}
            newest = version if sign == "+" else newest
            tracker.observe(counts, newest, HOLD_S, now=10 * step)
        result += "#" if tracker.is_deploying(counts, HOLD_S, now=10 * step) else "."
    assert result == expected


def test_a_version_holds_before_it_is_observed_unless_the_hold_is_off():
    assert DeployTracker().is_deploying(Counter("ab"), HOLD_S, now=0)
    assert not DeployTracker().is_deploying(Counter("ab"), hold_s=0, now=0)
