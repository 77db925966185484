# The checks and tests that every change must pass. See docs/internals/testing.md.
name: Gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: ${{ matrix.script }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60 # allows for empty caches
    strategy:
      fail-fast: false
      matrix:
        script: [check, test]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.script }}
      - run: scripts/${{ matrix.script }}
