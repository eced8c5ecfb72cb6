"""The Flask and Django commands of docs/workers/frameworks.md go on after each of three faults.

Each piece of work inserts a row into `work`, with its tenant and its worker.
"""

import itertools
import re
from urllib.parse import urlsplit

import psycopg
import pytest

from shard_coordinator import Operator
from tests.asgi.examples import write_examples
from tests.client.fencing import servers as databases
from tests.recipes import faults
from tests.recipes.task_worker import PAGE
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

TABLES = """
CREATE TABLE tenant (id text, sync_interval interval DEFAULT '1 s', settings_version int DEFAULT 1);
INSERT INTO tenant VALUES ('acme'), ('globex');
CREATE TABLE work (
    id serial, tenant_id text, worker text DEFAULT current_setting('application_name')
)
"""
FLASK_APP = """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from shard_coordinator import blocking

app = Flask("shop")
app.config["SQLALCHEMY_DATABASE_URI"] = "postgresql+psycopg://"
db = SQLAlchemy(app)

class Tenant(db.Model):
    id = db.Column(db.Text, primary_key=True)

class Invoice(db.Model):
    __tablename__ = "work"
    id = db.Column(db.Integer, primary_key=True)
    tenant_id = db.Column(db.Text)

"""
DJANGO_SETTINGS = """
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "fence"}}
"""
DJANGO_MODELS = """
from django.db import models

class Tenant(models.Model):
    id = models.TextField(primary_key=True)
    sync_interval = models.DurationField()
    settings_version = models.IntegerField()

    class Meta:
        db_table = "tenant"

    def sync(self):
        Work.objects.create(tenant_id=self.id)

    async def poll(self):
        await Work.objects.acreate(tenant_id=self.id)

class Work(models.Model):
    tenant_id = models.TextField()

    class Meta:
        db_table = "work"
"""


def write_projects(folder):
    flask = re.search(r"\n## Flask\n.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    (folder / "app.py").write_text(FLASK_APP + flask.replace("every=300", "every=1"))
    (commands := folder / "shop/management/commands").mkdir(parents=True)
    write_examples("docs/workers/frameworks.md", commands)
    jobs = commands / "run_jobs.py"
    jobs.write_text(jobs.read_text().replace('"local://", ', ""))
    (folder / "shop/models.py").write_text(DJANGO_MODELS)
    (folder / "settings.py").write_text(DJANGO_SETTINGS)


@pytest.mark.parametrize("command", ["flask jobs", "django run_jobs", "django run_tenants"])
async def test_every_tenant_is_served_after_a_drain_a_kill_and_an_outage(servers, command):
    def start(name):
        variables = {f"PG{key.upper()}": str(value) for key, value in login.items()}
        variables |= {"PGPORT": str(urlsplit(line.url).port), "PGAPPNAME": name}
        return servers.start(
            name, 0, *command.split(), DJANGO_SETTINGS_MODULE="settings", **variables
        )

    def column(statement, *arguments):
        return [value for (value,) in database.execute(statement, arguments)]

    async def wait_for_work_on(name):
        (last,) = column("SELECT coalesce(max(id), 0) FROM work")
        waiting = (
            "SELECT id FROM tenant EXCEPT SELECT tenant_id FROM work WHERE id > %s AND worker = %s"
        )
        await until(lambda: not column(waiting, last, name), faults.PATIENCE_S)

    write_projects(servers.folder)
    await servers.start_dev_node()
    async with Operator(servers.endpoints, timeout_s=60) as operator:
        await operator.create_namespace("jobs", policy=faults.POLICY)
    with databases.postgresql() as login, psycopg.connect(**login, autocommit=True) as database:
        database.execute(TABLES)
        async with faults.Line("postgresql://{host}:{port}".format(**login)) as line:
            await faults.live_through_faults(servers, "jobs", line, start, wait_for_work_on)
            database.execute("INSERT INTO tenant VALUES ('new')")  # the list is still read
            await wait_for_work_on("a")
            await faults.leave(servers, "a")
        for tenant in ("acme", "globex"):
            workers = column("SELECT worker FROM work WHERE tenant_id = %s ORDER BY id", tenant)
            assert [name for name, _ in itertools.groupby(workers)] == list("aba")
