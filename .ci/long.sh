# shellcheck shell=bash disable=SC2034,SC2154 # It shares variables with .ci/run.
# The slow suites. Each shard installs its own peers, so shards can run on separate machines.

shards=(full_size slow seeds libraries nested toolchains tools dpdk pyspark flink selftests threads
  kafka parquet s3 ballista benches iommu peer_benches features alone platforms msrv outside publish
  packages libafl loom sanitizers fuzz_sanitized aarch64 tpch unicorn cpython porcupine paging)

# Long tests that need large peers have shards of their own.
toolchain_tests='test(/^direct::toolchains::/)'
tool_tests='test(/^qemu::tools::/)'
dpdk_tests='test(/^dpdk::/)'
pyspark_tests='test(/^pyspark::/)'
flink_tests='test(/^flink::/)'
loom_tests='test(/^loom::/)'

nextest() { run_nextest "${tested_packages[@]}" --cargo-profile system "$@"; }
run_long_tests() { nextest --run-ignored only -E "$long_tests and ($1)"; }

# The tests of the default steps, with all their seeds and variations.
step_full_size() {
  step_peers
  nextest --run-ignored all -E "not $long_tests"
}

step_slow() {
  step_peers
  install_programs make runsc
  local others="$toolchain_tests or $tool_tests or $dpdk_tests or $pyspark_tests or $loom_tests"
  others+=" or $flink_tests"
  SOFTMETAL_CHECK_DATA_FLOW=1 run_long_tests "not ($others)"
}

step_seeds() {
  local seeds=("PROPTEST_RNG_SEED=$SRANDOM" "SOFTMETAL_FUZZ_SEED=$SRANDOM")
  local test=(cargo test --profile system "${tested_packages[@]}" --exclude 'example-*' --tests)
  echo "to repeat this run: ${seeds[*]} SOFTMETAL_TEST_SIZE=$SOFTMETAL_TEST_SIZE ${test[*]}"
  env "${seeds[@]}" "${test[@]}" --no-fail-fast
}

# The README's command for all libraries: unoptimized, with small searches.
step_libraries() {
  env -u SOFTMETAL_TEST_SIZE cargo test --workspace --exclude 'example-*' --no-fail-fast
}

# Runs the tests that match the filter $1 on kvm-amd in a guest with the options $2. None may skip.
on_nested_kvm() {
  local tool
  tool=$(realpath -m "${CARGO_TARGET_DIR:-target}/system/softmetal")
  # Linux 6.1 sets remote IRR for an interrupt that no APIC accepts.
  local runner="'$tool', 'run', '--engine=dbt', '--svm', '-k', '6.12', $2, '--'"
  SOFT_KVM=host SOFTMETAL_ALLOWED_SKIPS="" nextest -E "$1" \
    --config "target.'cfg(unix)'.runner = [$runner]"
}

step_nested() {
  local cache vmm='package(kvm-host) or package(example-kvm-vmm)'
  cache=$(realpath -m "${CARGO_TARGET_DIR:-target}/guests")
  update_package_lists
  # Without NPT, KVM walks the page tables itself; with it, our own walker would be the reference.
  on_nested_kvm '(binary_id(apic::all) or binary_id(guest-paging::all)) and test(/^kvm/)' \
    "'--append', 'kvm_amd.npt=0'"
  # The run on the host fetches the VMM's guest, into a cache that must be writable to be used.
  nextest -E "$vmm"
  on_nested_kvm "$vmm" "'--memory', '2G', '--share', '$cache'"
}

step_toolchains() {
  update_package_lists
  require_languages javac
  install_programs node:nodejs
  run_long_tests "$toolchain_tests"
}

step_tools() {
  update_package_lists
  install_programs debootstrap pip:python3-pip
  .ci/debian13 tools
  run_long_tests "$tool_tests"
}

# Debian's Python is the subject, because Debian also packages its tests.
step_cpython() {
  update_package_lists
  /usr/bin/python3 -c 'import test.test_os' 2> /dev/null ||
    install_packages python3 libpython3.11-testsuite
  cargo build --profile system -p softmetal --bin softmetal
  .ci/cpython.py "${CARGO_TARGET_DIR:-target}/system/softmetal"
}

# Porcupine judges what the clients of raft-node's processes see during rolling upgrades.
step_porcupine() {
  local histories
  histories=$(realpath -m "${CARGO_TARGET_DIR:-target}/tmp/rolling-upgrade")
  require_languages go
  rm -f "$histories"/*.history
  run_long_tests 'package(raft-node) and test(/^rolling_upgrade::/)'
  (cd crates/raft-node/tests/porcupine && go run . "$histories"/*.history)
}

# guest-paging lists and translates as QEMU's monitor does, and builds without the standard library.
step_paging() {
  local target=${CARGO_TARGET_DIR:-target}
  update_package_lists
  require_languages python3
  install_programs cpio gdb-multiarch
  .ci/debian13 qemu
  .ci/debian13 paging
  cargo build -p guest-paging --example inspect
  python3 -B crates/guest-paging/tests/qemu/compare.py "$target/debug/examples/inspect" \
    "$target/tmp/dumps"
  rustup target add x86_64-unknown-none
  cargo check -p guest-paging --no-default-features --target x86_64-unknown-none
}

step_dpdk() {
  install_programs dpdk-testpmd:dpdk-dev
  run_long_tests "$dpdk_tests"
}

step_pyspark() {
  require_languages java
  install_python_packages 'pyspark==4.*'
  PATH=$python_environment/bin:$PATH run_long_tests "$pyspark_tests"
}

step_flink() {
  require_languages javac
  install_python_packages apache-flink-libraries==2.4.0
  PATH=$python_environment/bin:$PATH run_long_tests "$flink_tests"
}

# Installs packages into the environment $1, with Debian 12's Python 3.11.
install_with_debian_python() {
  PATH=/usr/bin:$PATH python_environment=$1 install_python_packages "${@:2}"
}

install_with_unicorn_wheel() {
  python_environment=$1 install_python_packages "${@:2}" crates/x86-dbt-unicorn
}

step_unicorn() {
  local prefix=${CARGO_TARGET_DIR:-target}/unicorn
  install_programs gcc pkg-config:pkgconf i686-w64-mingw32-gcc:gcc-mingw-w64-i686-win32 \
    x86_64-w64-mingw32-gcc:gcc-mingw-w64-x86-64-win32
  # The package gcc-multilib would remove the cross compiler of the shard `aarch64`.
  /usr/bin/gcc -m32 -print-libgcc-file-name | grep -q /32/ ||
    install_packages "gcc-$(/usr/bin/gcc -dumpversion)-multilib"
  install_python_packages qiling==1.4.6 speakeasy-emulator==2.2.0 unicorn==2.1.4
  local PATH=$python_environment/bin:$PATH
  crates/x86-dbt-unicorn/install.sh "$prefix"
  # These pin other versions of Unicorn's and Capstone's packages. dumpulator's Unicorn 2.0 imports
  # pkg_resources, which later releases of setuptools remove.
  install_with_unicorn_wheel "$prefix/angr" angr==10.0.7
  install_with_unicorn_wheel "$prefix/dumpulator" dumpulator==0.2.6 setuptools==80.10.2
  # The wheel also accepts older Pythons.
  install_with_debian_python "$prefix/old-python" crates/x86-dbt-unicorn
  crates/x86-dbt-unicorn/tests/peers/compare.sh "$prefix"
}

step_selftests() {
  .ci/selftests-x86
  .ci/selftests-kvm
}

step_threads() {
  update_package_lists
  install_programs gcc make qemu-system-x86_64:qemu-system-x86
  .ci/threads
}

step_loom() { cargo test -p virtqueue -p vtd --test all -- --include-ignored loom::; }

# Runs the device cores' tests for the target $1, with small searches. The other arguments are for
# cargo. The exhaustive tests of paging are optimized and expected panics print no backtrace,
# because both are very slow under these tools. The models for loom are left out, because it only
# simulates threads and memory, and switches its stack.
test_device_cores() {
  env -u SOFTMETAL_TEST_SIZE PROPTEST_CASES=12 CARGO_INCREMENTAL=0 RUST_BACKTRACE=0 \
    cargo test --locked --target "$@" --tests --no-fail-fast \
    --config=profile.dev.package.guest-paging.opt-level=2 \
    -p guest-paging -p e1000 -p virtqueue -p vtd -- --skip loom::
}

# Naming the target keeps the sanitizer $1 out of build scripts and macros.
test_with_sanitizer() {
  RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=$1 \
    CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/sanitizers \
    test_device_cores x86_64-unknown-linux-gnu "${@:2}"
}

step_sanitizers() {
  install_programs llvm-symbolizer:llvm
  rustup component add rust-src
  # The standard library must be instrumented too. Otherwise the thread sanitizer does not see a
  # contended mutex being locked, and reports everything that the mutex protects.
  test_with_sanitizer thread -Zbuild-std
  test_with_sanitizer address
}

# This finds assumptions about page sizes, types and instructions. It finds no weak memory
# orderings, because QEMU keeps the stronger order of an x86 host.
step_aarch64() {
  local target=aarch64-unknown-linux-gnu
  install_programs aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu qemu-aarch64:qemu-user
  [ -e /usr/aarch64-linux-gnu/lib/libc.so ] || install_packages libc6-dev-arm64-cross
  rustup target add $target
  CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/platforms \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu" \
    test_device_cores $target
}

step_kafka() {
  local features=dataflow/kafka-tls,example-fraud/kafka
  local test=(cargo test --profile system -p dataflow -p example-fraud --test all
    --example kafka_counts --features "$features" --)
  require_languages java mvn
  install_programs c++:g++ make pkg-config:pkgconf openssl
  pkg-config --exists openssl || install_packages libssl-dev
  "${test[@]}" kafka broker
  # Only our own broker can be told to lose an answer.
  SOFTMETAL_ALLOWED_SKIPS+=" test-broker" .ci/with-kafka "${test[@]}" kafka broker
  .ci/with-kafka "${test[@]}" --ignored --test-threads 1 apache_kafka
  cargo test --profile system -p released-data -F kafka -- kafka
}

# Also the other optional storage formats and backends.
step_parquet() {
  local test=(cargo test --profile system -p rdd -p blocking-store -F "object-store,parquet,time-zones,xz,zstd")
  "${test[@]}" -- compressed sources object datasets parquet settings blocking rows::
  cargo test --profile system -p rdd-types -F arrow
  # Files of these old releases must stay readable. Two of them have no build for Python 3.15.
  install_with_debian_python "$tools/old-peers" duckdb==1.1.3 polars==1.17.1 pyarrow==18.1.0
  PATH=$tools/old-peers/bin:$PATH "${test[@]}" -- --ignored long_tables_of_peers
  install_python_packages duckdb==2.0.1 polars==2.2.0 pyarrow==27.0.0
  PATH=$python_environment/bin:$PATH "${test[@]}" -- --ignored parquet_rows:: long_peers_read
  cargo test --profile system -p chandy-lamport --features object-store --test all \
    --example verify_snapshots -- object_stores
  cargo test --profile system -p released-data -F object-store -- object_storage
  cargo test --profile system -p vm-snapshot --features lz4 --test all
}

step_tpch() {
  install_python_packages duckdb==2.0.1 tpchgen-cli==4.0.0
  cargo build --release -p benches --no-default-features -F rdd-tpch --bin rdd-tpch
  "$python_environment/bin/python" -B benches/peers/tpch/run.py --check \
    "${CARGO_TARGET_DIR:-target}/release/rdd-tpch"
}

step_s3() {
  local test=(cargo test --profile system -p rdd --features "parquet,s3" --test all)
  install_programs cc:gcc curl
  install_conda_program weed seaweedfs ||
    fail "SeaweedFS is missing: install micromamba, or put weed in PATH"
  "${test[@]}" --no-run
  .ci/with-s3 "${test[@]}" -- --include-ignored object_stores::
  cargo test --profile system -p chandy-lamport --features s3 --test all -- object_stores
}

step_sources() {
  step_parquet
  step_kafka
}

step_ballista() {
  install_programs ip:iproute2 pgrep:procps
  cargo test --manifest-path crates/rdd-ballista/Cargo.toml
}

# Runs each bench once.
step_benches() { cargo bench -p benches --profile system -- --test > /dev/null; }

# vm-memory's IOMMU changes the types that every other build uses.
step_iommu() { cargo bench -p benches --profile system --features iommu --bench vtd -- --test; }

# The comparisons with other people's engines compile.
step_peer_benches() {
  install_programs c++:g++ clang cmake make pkg-config protoc:protobuf-compiler
  [ -e /usr/include/google/protobuf/descriptor.proto ] || install_packages libprotobuf-dev
  CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
    cargo check --manifest-path benches/peers/Cargo.toml --all-features
  cargo check --manifest-path benches/peers/raft/Cargo.toml
}

step_features() {
  install_programs c++:g++ make pkg-config:pkgconf
  pkg-config --exists openssl || install_packages libssl-dev
  cargo clippy --workspace --all-targets --all-features -- -D warnings
  RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features
}

# Each package builds without the features that its neighbours enable.
step_alone() {
  local manifest core
  for manifest in {crates,crates/parts/*,examples,examples/course}/*/Cargo.toml; do
    [[ $manifest == */rdd-ballista/* ]] ||
      cargo check -q --manifest-path "$manifest" --no-default-features
  done
  install_programs c++:g++
  for core in $(cargo tree --depth 0 --prefix none | cut -d ' ' -f 1); do
    cargo check -q -p benches --benches --no-default-features --features "$core"
    cargo check -q -p fuzz --no-default-features --features "$core"
  done
}

step_platforms() { .ci/platforms.py targets; }
step_msrv() { .ci/platforms.py versions; }

# The first example of each README works outside this workspace.
step_outside() { .ci/outside; }

# The published crates build from their packages. Nothing is uploaded.
step_publish() { .ci/publish; }

# The installable archive runs in an empty environment.
step_packages() {
  local directory=target/package
  rm -rf $directory
  rustup component add llvm-tools
  crates/softmetal/package.sh $directory
  tar -C $directory -xJf $directory/*.tar.xz
  env -i $directory/*/softmetal run --guest embedded
  # The loader prints a message if it cannot preload the library.
  [ -z "$(env $directory/*/softmetal-kvm true 2>&1)" ]
  [ -z "$(env $directory/*/softmetal kvm true 2>&1)" ]
}

step_libafl() {
  cargo build -q --release --manifest-path examples/libafl/Cargo.toml
  # It reports its progress every second.
  cargo run -q --release --manifest-path examples/libafl/Cargo.toml -- --runs 200000 2> /dev/null
}

# Five seconds of libFuzzer for each target.
step_fuzz() {
  install_programs c++:g++
  install_cargo_tool cargo-fuzz
  fuzz/campaign.py --core 5 --other 5
}

# The processor's targets under the address sanitizer, a minute each.
step_fuzz_sanitized() {
  install_programs c++:g++ llvm-symbolizer:llvm
  install_cargo_tool cargo-fuzz
  fuzz/campaign.py --sanitizer address --feature x86-dbt --core 60 \
    emulator interpreter native_unit svm vmx
}

# The tests of each core crate catch 90 % of a sample of mutants.
step_mutants() {
  install_cargo_tool cargo-mutants
  .ci/mutants.py
}
