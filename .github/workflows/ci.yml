name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      target:
        description: A target of make, to run instead of the usual steps
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.target && 360 || 60 }}
    # The tests need Debian 12's packages, and root for namespaces, mounts and containers with systemd.
    container:
      image: debian:12
      # Docker's own /dev/shm is noexec, and the tests would then keep their files on disk.
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g --volume /tmp
    steps:
      - name: Install what .ci/run starts from
        run: |
          apt-get update -qq
          apt-get install -qq --yes --no-install-recommends build-essential bzip2 ca-certificates curl git libatomic1 procps python3
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The tests take earlier releases from the history.
          fetch-depth: 0
      - name: Install micromamba, which supplies the linter of the pages
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run ${{ inputs.target }}
