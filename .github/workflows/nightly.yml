# Runs all that a release needs, and searches for faults with new seeds and inputs.
# It also repeats the tests with outside clients to find races: every round must pass.
name: Nightly
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    uses: ./.github/workflows/stage.yml
    with:
      stage: all

  search:
    strategy:
      fail-fast: false
      matrix:
        stage: [search-simulation, search-swarm, search-soak, search-fuzz]
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}

  clients:
    strategy:
      fail-fast: false
      matrix:
        stage: [clients, libraries, recipes]
        round: [1, 2, 3, 4]
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}
      round: ${{ matrix.round }}
