# Runs every check on a tag, and drafts a release of the files that were tested.
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: packaging/version --check "${GITHUB_REF_NAME#v}"

  gate:
    needs: version
    uses: ./.github/workflows/gate.yml

  full:
    needs: version
    uses: ./.github/workflows/nightly.yml

  draft:
    needs: [gate, full]
    runs-on: ubuntu-24.04
    permissions: {contents: write}
    steps:
      - uses: actions/download-artifact@v4
        with: {name: release}
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum --check SHA256SUMS
          page=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/operate/upgrade.md
          gh release create "$GITHUB_REF_NAME" ./* --repo "$GITHUB_REPOSITORY" --draft --verify-tag \
              --notes "See [Upgrading]($page) for the changes."
