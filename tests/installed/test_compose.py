"""Builds and runs configs/worker/compose.yaml under Docker Compose and podman-compose.

Each engine's tests share one project, in file order.
"""

import json

import pytest

from tests.installed.debian import needs_root_and_tools, time_limit, wait_for
from tests.installed.workers import lengthen_lease, wait_until_shared
from tests.system.doc_scripts import documented_script

pytestmark = [pytest.mark.slow, time_limit, needs_root_and_tools]

PROGRAMS = {"docker": "docker compose", "podman": "podman-compose"}
NODES = ("n1", "n2", "n3")
WORKERS = ("worker-1", "worker-2")


class Project:
    def __init__(self, machine, engine):
        self.machine, self._engine = machine, engine

    def up(self):
        program = PROGRAMS[self._engine]
        self.machine.execute(
            documented_script("workers/worker-deployment.md", "Run the workers", containing=program)
        )

    def compose(self, arguments):
        return self.machine.execute(f"cd configs/worker\n{PROGRAMS[self._engine]} {arguments}")

    def container(self, verb, service, arguments=""):
        """Run one of the engine's commands on a service's container."""
        found = f"{self._engine} ps -aq --filter label=com.docker.compose.service={service}"
        return self.machine.execute(f"{self._engine} {verb} $({found}) {arguments}")

    def inspect(self, service):
        return json.loads(self.container("inspect", service))[0]

    def address(self, service):
        (network,) = self.inspect(service)["NetworkSettings"]["Networks"].values()
        return f"{network['IPAddress']}:{7070 if service in NODES else 8080}"

    def curl(self, node, path):
        return f"curl --silent --fail --max-time 10 http://{self.address(node)}{path}"

    def incarnations(self):
        response = self.machine.execute(self.curl("n1", "/v1/namespaces/tenants/executors"))
        return {executor["incarnation"] for executor in json.loads(response)["executors"]}

    def wait_until_shared(self, *workers):
        wait_until_shared(self.machine, *map(self.address, workers))


@pytest.fixture(scope="module", params=PROGRAMS)
def project(request, engines):
    project = Project(engines, request.param)
    try:
        project.compose("build n1 worker-1")  # Podman would build all five at once, without a cache
        project.up()
        yield project
    finally:
        project.compose("down --volumes")


def test_every_service_is_healthy_and_the_jobs_run(project):
    for service in (*NODES, *WORKERS):
        wait_for(
            lambda service=service: (
                project.inspect(service)["State"]["Health"]["Status"] == "healthy"
            )
        )
    project.wait_until_shared(*WORKERS)
    for worker in WORKERS:
        wait_for(
            lambda worker=worker: "synced tenant-" in project.container("logs", worker, "2>&1")
        )


def test_a_rolling_restart_of_the_nodes_ends_no_lease(project):
    before = project.incarnations()
    for node in NODES:
        project.container("restart", node)
        probe = project.curl(node, "/readyz")
        wait_for(lambda probe=probe: project.machine.exit_status(probe) == 0)
    project.wait_until_shared(*WORKERS)
    assert project.incarnations() == before


def test_a_killed_workers_tenants_do_not_wait_for_the_lease(project):
    lengthen_lease(lambda arguments: project.container("exec", "n1", f"shardctl {arguments}"))
    project.container("kill", "worker-1")
    project.wait_until_shared("worker-2")


def test_stopping_is_clean(project):
    project.compose("stop")
    for service in (*NODES, "worker-2"):
        assert project.inspect(service)["State"]["ExitCode"] == 0, service
