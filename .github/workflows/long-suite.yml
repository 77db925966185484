# Runs each part of `scripts/test --full` as a separate job. See docs/internals/testing.md.
name: Long suite

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: long-suite-${{ github.ref }}

jobs:
  part:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - { part: gate, cache: test }
          - { part: simulation, cache: simulation }
          - { part: swarm, cache: simulation }
          - { part: mutations, cache: simulation }
          - { part: fuzz, cache: test }
          - { part: ignored, cache: test }
          - { part: three-nodes, cache: test }
          - { part: jepsen, cache: test }
          - { part: instructions, cache: test }
          - { part: links, cache: test }
          - { part: capacity, cache: test }
          - { part: compose, cache: test }
          - { part: package, cache: test }
          - { part: chart, cache: check }
          - { part: manual, cache: test }
          - { part: s3, cache: s3 }
          - { part: integrations, cache: s3 }
          - { part: soak, cache: s3 }
          - { part: minimal, cache: check }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade test builds the previous release
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.cache }}
          # Only the job that a cache is named after updates it.
          save-cache: ${{ matrix.cache == matrix.part }}
      - name: Install Valgrind
        if: matrix.part == 'instructions'
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends valgrind
      - name: Update the package index for nats-server
        if: matrix.part == 'integrations' || matrix.part == 'soak' || matrix.part == 'manual'
        run: sudo apt-get update
      - run: scripts/test --full ${{ matrix.part }}
      - name: Upload the resource samples and logs
        if: always() && matrix.part == 'soak'
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: |
            /tmp/atoll-soak.csv
            /tmp/atoll-integration-*/soak/*.log
      - name: Upload the capacity results and logs
        if: always() && matrix.part == 'capacity'
        uses: actions/upload-artifact@v4
        with:
          name: capacity
          path: target/bench-capacity
      - name: Upload the histories and logs
        if: failure() && matrix.part == 'jepsen'
        uses: actions/upload-artifact@v4
        with:
          name: linearizability
          path: /tmp/atoll-linearizability
      - name: Upload the failing inputs
        if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-failures
          path: tests/fuzz/corpus/*/crash-*
