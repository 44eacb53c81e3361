# The jobs are described in docs/internals/contributing.md. Check this file with `actionlint`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, python: "3.14", workers: 4 }
          - { os: ubuntu-24.04, python: "3.15", workers: 4 }
          - { os: macos-15, python: "3.14", workers: 3 }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/run
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
          PYTEST_XDIST_AUTO_NUM_WORKERS: ${{ matrix.workers }} # each needs about a gigabyte

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8] # of equal length, by tests/suite/durations.json
    runs-on: ubuntu-24.04 # has Docker with Compose, Chromium, Java, PostgreSQL and conda
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the rolling upgrades run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version-file: .python-version
      - name: Install a Kubernetes control plane
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/kubernetes" --override-channels \
            --channel conda-forge etcd kubernetes-server=1.34 kubernetes-client=1.34
          echo "$RUNNER_TEMP/kubernetes/bin" >> "$GITHUB_PATH"
      - name: Install nginx
        run: command -v nginx || (sudo apt-get update -qq && sudo apt-get install -qq nginx-light)
      - name: Download the recorded agent runs
        working-directory: ${{ runner.temp }}
        run: |
          git clone --depth 1 https://github.com/sierra-research/tau-bench
          gzip < tau-bench/historical_trajectories/gpt-4o-airline.json > tau-bench-airline.json.gz
      - name: Run all tests as root, for network namespaces, memory limits and full disks
        run: |
          sudo git config --system --add safe.directory '*'
          sudo env PATH="$PATH" PYTHON="$PYTHON" HEADWATER_DATA="$RUNNER_TEMP" \
            HEADWATER_TEST_STRICT_SKIPS=1 .ci/run --all --shard "$SHARD"
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
          SHARD: ${{ matrix.shard }}/${{ strategy.job-total }}

  soak:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version-file: .python-version
      - name: Run the soaks as root, for network namespaces
        run: sudo env PATH="$PATH" PYTHON="$PYTHON" HEADWATER_TEST_STRICT_SKIPS=1 .ci/run --soak
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}

  newest-frameworks:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Replace the locked frameworks and click
        run: >-
          ./dev run python -m pip install --upgrade anthropic click deepagents langchain langchain-core langgraph
          langgraph-checkpoint langgraph-checkpoint-conformance langgraph-prebuilt openai openai-agents pydantic-ai-slim
      - run: .ci/run --all tests/unit/cli tests/unit/ext tests/unit/testing/test_graphs.py tests/integration/ext
        env:
          HEADWATER_TEST_STRICT_SKIPS: 1
