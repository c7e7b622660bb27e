# Tests three samples of generated mutants for each pure crate. Every run takes the next three
# samples, so the runs work through all mutants in turn. docs/internals/reliability.md explains the check.
name: cargo-mutants
on:
  schedule:
    - cron: "43 3 * * 3,6"
  workflow_dispatch:
permissions:
  contents: read
env:
  RUSTUP_TOOLCHAIN: "1.100"
jobs:
  sample:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        crate: [tombolo-wire, tombolo-core, tombolo-data, tombolo-redis]
        shard: [0, 1, 2]
    env:
      MUTANTS_CRATE: ${{ matrix.crate }}
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: MUTANTS_SAMPLE=$((3 * GITHUB_RUN_NUMBER + ${{ matrix.shard }})) ./test cargo-mutants
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: ${{ matrix.crate }}-${{ matrix.shard }}
          path: target/cargo-mutants/*/mutants.out
