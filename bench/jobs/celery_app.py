"""Celery's worker or beat: `python -m bench.jobs.celery_app BROKER LEDGER ARGUMENT...`."""

import sys
import time
from importlib import import_module

from bench.jobs.ledger import JOB_S, TENANTS, record_run


def main(broker: str, ledger: str, *arguments: str) -> None:
    app = import_module("celery").Celery(broker=broker)

    def sync(tenant: str, due_s: float) -> None:
        began_s = time.time()
        time.sleep(JOB_S)
        record_run(ledger, tenant, due_s, began_s)

    def fan_out() -> None:
        due_s = time.time() // 60 * 60
        for tenant in range(TENANTS):
            app.send_task("sync", (str(tenant), due_s))

    app.task(sync, name="sync")
    app.task(fan_out, name="fan_out")
    each_minute = import_module("celery.schedules").crontab()
    app.conf.beat_schedule = {"sync": {"task": "fan_out", "schedule": each_minute}}
    app.conf.task_acks_late = True
    app.conf.beat_sync_every = 1  # or a crash of beat would forget its last run
    app.start(list(arguments))


if __name__ == "__main__":
    main(*sys.argv[1:])
