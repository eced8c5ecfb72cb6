"""How each supported ASGI server is started and restarted."""

import dataclasses

from tests.packages import install

GUNICORN = "gunicorn -w {workers} -b 127.0.0.1:{port} --no-control-socket --graceful-timeout 60 -k "


@dataclasses.dataclass
class Server:
    """How to start, recycle and reload one ASGI server."""

    command: str
    recycling_options: str = ""  # make it replace workers after some use
    reloading_options: str = ""  # needed for a reload by SIGHUP
    websocket_options: str = ""  # the manual asks for them if the application has WebSockets
    recycles_by_memory: bool = False
    instances: int = 1  # server processes to start, to get two workers
    patient_options: str = ""  # keep its own limits from ending a scene on a busy machine
    reloads_one_worker_by_file: bool = False  # it has no supervisor for SIGHUP with one worker
    buffers_uploads: bool = False
    advised_release: str = ""  # a requirement, if the manual advises against the latest release

    def install_advised_release(self, folder):
        """Make `python -m` in `folder` start the release that the manual advises."""
        if self.advised_release:
            install(folder, "--no-deps", self.advised_release)


SERVERS = {
    "uvicorn": Server(
        "uvicorn --workers {workers} --port {port}",
        recycling_options="--limit-max-requests 300",
        reloading_options="--timeout-worker-healthcheck 60",  # also limits a replacement's startup
        reloads_one_worker_by_file=True,
    ),
    "gunicorn": Server(
        GUNICORN + "asgi --asgi-disconnect-grace-period 60", recycling_options="--max-requests 300"
    ),
    "gunicorn+uvicorn": Server(
        GUNICORN + "uvicorn.workers.UvicornWorker", recycling_options="--max-requests 300"
    ),
    "hypercorn": Server(
        "hypercorn -w {workers} -b 127.0.0.1:{port} --graceful-timeout 60",
        recycling_options="--max-requests 300",
        # Also without the middleware, 0.19.2 skips background tasks, and closes open requests at a
        # stop. Tests that depend on neither run the latest release.
        advised_release="hypercorn==0.18.*",
    ),
    "granian": Server(
        "granian --interface asgi --workers {workers} --port {port} --respawn-interval 0",
        recycling_options="--workers-max-rss 200 --rss-sample-interval 1",
        websocket_options="--runtime-mode st",
        recycles_by_memory=True,
    ),
    "daphne": Server(
        "daphne -b 127.0.0.1 -p {port}",
        instances=2,
        buffers_uploads=True,
        patient_options="--application-close-timeout 120",
    ),
}
