# Copy to .github/workflows/count.yml, and set SOFTMETAL and SOFTMETAL_REVISION. A run fails if a
# benchmark needs over 1 % more instructions than in the latest run of the main branch.
name: instruction counts

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  SOFTMETAL: ADDRESS OF THE SOFTMETAL REPOSITORY
  SOFTMETAL_REVISION: ONE OF ITS COMMITS

jobs:
  count:
    # Counts also depend on the kernel, the C library and the compiler. Fix the compiler in
    # rust-toolchain.toml. The report says when the kernel has changed.
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4

      - id: softmetal
        uses: actions/cache/restore@v4
        with:
          path: ~/.cargo/bin/softmetal
          key: softmetal-${{ env.SOFTMETAL_REVISION }}
      - if: steps.softmetal.outputs.cache-hit != 'true'
        run: cargo +stable install --locked --git "$SOFTMETAL" --rev "$SOFTMETAL_REVISION" softmetal
      - if: steps.softmetal.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: ~/.cargo/bin/softmetal
          key: softmetal-${{ env.SOFTMETAL_REVISION }}

      - uses: actions/cache/restore@v4
        with:
          path: counts.json
          key: counts-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: counts-

      - name: Count and compare
        shell: bash
        run: |
          sudo apt-get update
          cargo bench --no-run
          # With a separate baseline, counts.json is written after a regression, too.
          options=(-k 6.8 --results counts.json --threshold 1)
          if [ -e counts.json ]; then
            mv counts.json "$RUNNER_TEMP/baseline.json"
            options+=(--baseline "$RUNNER_TEMP/baseline.json")
          fi
          softmetal count "${options[@]}" -- cargo --quiet bench 2>&1 > /dev/null |
            tee -a "$GITHUB_STEP_SUMMARY"

      # Also after a regression: once it is on the main branch, it is the new baseline.
      - if: ${{ !cancelled() && github.event_name == 'push' && hashFiles('counts.json') != '' }}
        uses: actions/cache/save@v4
        with:
          path: counts.json
          key: counts-${{ github.run_id }}-${{ github.run_attempt }}
