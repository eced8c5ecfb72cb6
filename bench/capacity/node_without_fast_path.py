"""Runs a coordinator node with the HTTP fast path disabled, to measure what that path saves.

A node falls back to the ordinary path when its check of aiohttp's internals fails, as it does with
an untested release of aiohttp. This module makes that check fail.
"""

import runpy
from unittest import mock

if __name__ == "__main__":
    with mock.patch("coordinator.api.server.listener.check_internals", return_value=False):
        runpy.run_module("coordinator", run_name="__main__", alter_sys=True)
