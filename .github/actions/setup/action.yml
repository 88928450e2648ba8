name: setup
description: Adds what ci/tools needs to the container of a job.
runs:
  using: composite
  steps:
    - uses: actions/setup-node@v5
      with: {node-version: 26, package-manager-cache: false}
    - uses: mamba-org/setup-micromamba@v2
      with: {init-shell: none, generate-run-shell: false}
    - shell: bash
      run: |
        rm -rf /unused/*/* # The runner's SDKs, whose space the builds need.
        git config --system safe.directory '*' # The checkout belongs to the runner's user.
        rustup component add clippy rustfmt
        rustup target add wasm32-unknown-unknown
