# Repeats the tests with outside clients, to find their races. Every round must pass.
name: Nightly
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  clients:
    strategy:
      fail-fast: false
      matrix:
        round: [1, 2, 3, 4, 5]
    uses: ./.github/workflows/stage.yml
    with:
      stage: clients
      round: ${{ matrix.round }}
