name: Run steps of .ci/run
description: Prepares a GitHub runner, and runs .ci/run in Debian 12, whose packages the tests use.

inputs:
  steps:
    description: The arguments of .ci/run.
    default: ""
  image:
    description: The container, which determines the version of Rust.
    default: rust:1.100.1-bookworm

runs:
  using: composite
  steps:
    - name: Free the disk, and use Debian's kernel settings
      shell: bash
      run: .ci/prepare-runner

    # It installs the languages that Debian 12 has only in older versions, and built tools.
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-version: 2.9.0-0
        micromamba-binary-path: ${{ runner.temp }}/micromamba
        init-shell: none

    # The tests create namespaces and tap devices, so the container is privileged. They also mount
    # overlays and set extended attributes, so /tmp is a volume outside the container's overlay.
    - name: Run .ci/run ${{ inputs.steps }}
      shell: bash
      env:
        IMAGE: ${{ inputs.image }}
        STEPS: ${{ inputs.steps }}
      run: |
        docker run --rm --privileged --init --shm-size 4g --env CI --env STEPS \
          --volume "$PWD:/softmetal" --workdir /softmetal --volume /tmp \
          --volume "$RUNNER_TEMP/micromamba:/usr/local/bin/micromamba:ro" \
          "$IMAGE" bash -euc '
            git config --global --add safe.directory "*"
            rustup component add clippy rustfmt
            .ci/install-languages /usr/local
            .ci/run $STEPS'
