# Runs every job of ./scripts/job, each on a machine of its own.
name: Jobs

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(./scripts/job --names | jq --compact-output --raw-input --null-input '[inputs]')" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.list.outputs.names) }}
    uses: ./.github/workflows/test.yml
    with:
      job: ${{ matrix.job }}
