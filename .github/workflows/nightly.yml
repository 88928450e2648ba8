name: nightly
on:
  schedule: [{cron: "17 2 * * *"}]
  workflow_dispatch:
  workflow_call:
permissions: {contents: read}

jobs:
  advisories:
    runs-on: ubuntu-24.04
    container: rust:1.100.1-bookworm
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: ci/tools linters
      - run: ~/.cache/flexlog-deny/bin/cargo-deny --locked --workspace check --config ci/deny.toml advisories

  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "parts=$(ci/full --list | jq -cnR '[inputs]')" >>"$GITHUB_OUTPUT"

  full:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    # The scripts need Debian, and root with the right to make namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 8g
      volumes: ["/usr/local/lib/android:/unused/android", "/usr/share/dotnet:/unused/dotnet"]
    timeout-minutes: 240
    steps:
      # Earlier releases are built from the history.
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: ci/full ${{ matrix.part }}
      - if: matrix.part == 'release'
        uses: actions/upload-artifact@v4
        with: {name: release, path: target/packages/release, if-no-files-found: error, retention-days: 7}
