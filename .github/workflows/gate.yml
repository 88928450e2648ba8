name: gate
on:
  push: {branches: [main]}
  pull_request:
  workflow_call:
permissions: {contents: read}

jobs:
  gate:
    runs-on: ubuntu-24.04
    # The scripts need Debian, and root with the right to make namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 8g
      volumes: ["/usr/local/lib/android:/unused/android", "/usr/share/dotnet:/unused/dotnet"]
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: ./.github/actions/setup
      - run: .ci/run
