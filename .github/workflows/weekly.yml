# Runs every check once a week. The container is the same as in ci.yml.
name: Weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        parts:
          - lint lint-js types cover test gate-heavy test-long test-compat test-wheel test-python
          - browser docs fuzz test-recipes test-installed
          - slow-client slow-core slow-fleet slow-planted slow-rest
          - slow-system
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run-all ${{ matrix.parts }}
