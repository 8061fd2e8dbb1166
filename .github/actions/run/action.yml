name: Run steps of .ci/run
description: Prepares a GitHub runner, and runs .ci/run in Debian 12, whose packages the tests use.

inputs:
  steps:
    description: The arguments of .ci/run.
    default: ""
  image:
    description: The container, which determines the version of Rust.
    default: rust:1.95.0-bookworm

runs:
  using: composite
  steps:
    # GitHub guarantees 14 GB. The builds alone need more, and the shard `slow` another 20 GB.
    - name: Remove SDKs to free the disk
      shell: bash
      run: |
        sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift \
          /opt/hostedtoolcache/CodeQL
        df -h .

    # A container has the runner's kernel, in which Ubuntu sets these differently from Debian 12.
    # Tests reach the limit of mappings, and create namespaces and trace as an ordinary user.
    - name: Use Debian's kernel settings
      shell: bash
      run: |
        sudo sysctl -w vm.max_map_count=65530 kernel.yama.ptrace_scope=0 \
          kernel.apparmor_restrict_unprivileged_userns=0

    # With micromamba, .ci/run installs built tools instead of compiling them.
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-version: 2.3.2-0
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
            .ci/run $STEPS'
