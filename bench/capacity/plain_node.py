"""A node without the API's fast path, as it runs with an untested release of aiohttp."""

import runpy
from unittest import mock

if __name__ == "__main__":
    with mock.patch("coordinator.api.server.listener.check_internals", return_value=False):
        runpy.run_module("coordinator", run_name="__main__", alter_sys=True)
