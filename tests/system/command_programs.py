"""A program for `shardctl run`, and the lines that such programs write."""

from pathlib import Path

CELERY_APP = """
import os
from celery import Celery, signals

app = Celery(broker="memory://")
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.1}}
app.conf.beat_max_loop_interval = 0.1

@signals.after_task_publish.connect
def note(**_):
    with open("ticks", "a") as ticks:
        ticks.write(f"{os.environ['REPLICA']} {os.environ['SHARD_EPOCH']}\\n")
"""


def lines(name):
    return Path(name).read_text().split("\n")[:-1] if Path(name).exists() else []
