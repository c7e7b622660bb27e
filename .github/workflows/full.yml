# Runs the checks that `./test` leaves out: packaging, documentation, the exhaustive model and the
# benchmark program.
name: full
on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      - run: ./test full
