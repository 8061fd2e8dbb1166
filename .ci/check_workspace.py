#!/usr/bin/env python3
"""Checks the rules of this workspace that no cargo command checks.

usage: check_workspace.py deprecations|edges|features|layers|printing|scripts|tests|thin...
"""

import graphlib
import json
import os
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

TESTED_PACKAGES = ["--workspace", "--exclude=benches", "--exclude=fuzz"]
VMM_CRATES_MAX = 18
LAYERED_CRATES = ["dataflow"]
# No rule names their users: any program, any test, images outside the workspace, or none.
WITHOUT_EDGE_RULE = {
    "cluster-credentials",
    "documented-programs",
    "released-data",
    "test-support",
    "unikernel",
    "workspace-hack",
    "x86-dbt-unicorn",
}
# Programs, guests, and helpers of tests.
PRINTING_PACKAGES = {"softmetal", "test-support", "unikernel", "x86-oracle"}
PRINTING_FILES = {
    # A program asks for this display.
    "crates/rdd/src/executor/progress.rs",
    # Each of these is the `main` of a process.
    "crates/rdd/src/executor/cluster/worker.rs",
    "crates/parts/kvm/kvm-launcher/src/lib.rs",
    "crates/parts/kvm/soft-kvm-core/src/server/broker.rs",
    "crates/parts/kvm/soft-kvm-core/src/server/sandbox.rs",
    "crates/parts/kvm/soft-kvm-core/src/server/start.rs",
    "crates/parts/kvm/soft-kvm/src/server.rs",
    # The logger of the preloaded library, and its last words before it aborts.
    "crates/parts/kvm/soft-kvm/src/host_memory.rs",
    "crates/parts/kvm/soft-kvm/src/logger.rs",
}
# These files and tests need features that the shards `kafka`, `parquet` and `s3` enable.
TESTED_BY_SHARDS = {
    "crates/dataflow/tests/apache_kafka.rs",
    "crates/dataflow/tests/apache_kafka/chaos.rs",
    "crates/dataflow/tests/broker.rs",
    "crates/dataflow/tests/kafka.rs",
    "crates/dataflow/tests/kafka_elections.rs",
    "crates/dataflow/tests/kafka_sink.rs",
    "crates/dataflow/tests/kafka_source.rs",
    "crates/parts/internal/blocking-store/src/settings.rs",
    "crates/parts/internal/blocking-store/src/upload.rs",
    "crates/parts/internal/released-data/tests/kafka.rs",
    "crates/parts/internal/released-data/tests/object_storage.rs",
    "crates/chandy-lamport/examples/verify_snapshots.rs",
    "crates/rdd/examples/copy_lines.rs",
    "crates/rdd/tests/object_stores.rs",
    "crates/rdd/tests/object_stores/faults.rs",
    "crates/rdd/tests/parquet_rows.rs",
    "crates/rdd/tests/parquet_rows/conditions.rs",
    "crates/rdd/tests/parquet_rows/dialects.rs",
    "crates/rdd/tests/parquet_rows/integrity.rs",
    "crates/rdd/tests/parquet_rows/peers.rs",
    "crates/rdd/tests/parquet_rows/reading.rs",
    "crates/rdd/tests/parquet_rows/saving.rs",
    "crates/rdd/tests/parquet_rows/whole_columns.rs",
    "crates/rdd/tests/rows/typed.rs",
    "crates/rdd/tests/sources.rs",
    "examples/fraud/tests/kafka.rs",
    "a_character_is_compared_with_its_saved_code",
    "a_condition_on_a_column_gives_what_filter_gives",
    "a_damaged_file_is_not_retried",
    "append_with_more_or_fewer_columns_is_refused",
    "compressed_pages_round_trip",
    "decimals_keep_all_digits",
    "kafka_settings_that_a_source_does_not_use",
    "long_peers_read_equal_rows",
    "nested_fields_need_columns_and_conditions_are_exact",
    "object_stores_keep_a_late_write_from_the_files_of_the_next_job",
    "object_stores_may_limit_requests_and_rights",
    "object_stores_satisfy_storage_contract",
    "object_stores_stop_a_job_that_another_has_replaced",
    "offsets_with_seconds_are_kept_or_refused",
    "survive_processes",
    "survive_spills_without_a_schema",
    "texts_outlive_their_column",
}


def output(*command: str) -> str:
    return subprocess.check_output(command, text=True)


def packages() -> dict[Path, Any]:
    """The workspace's members, by directory."""
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))
    return {
        Path(package["manifest_path"]).parent.relative_to(Path.cwd()): package
        for package in metadata["packages"]
    }


def cores() -> list[str]:
    members = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["default-members"]
    return [Path(member).name for member in members]


def source_files() -> list[Path]:
    names = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    return [path for path in map(Path, names.split("\0")) if path.is_file()]


def deprecations() -> Iterator[str]:
    """No code stays only so that older programs compile."""
    for path in source_files():
        if path.suffix == ".rs" and re.search(r"#!?\[deprecated", path.read_text()):
            yield f"{path} has a deprecated item: delete it, and add its upgrade step"


def edges() -> Iterator[str]:
    """deny.toml has a rule for each crate, and allows each dependency between ours."""
    config = tomllib.loads(Path("deny.toml").read_text())
    users = {rule["crate"]: rule.get("wrappers", []) for rule in config["bans"]["deny"]}
    for directory, package in packages().items():
        name = package["name"]
        if directory.is_relative_to("crates") and name not in users.keys() | WITHOUT_EDGE_RULE:
            yield f"deny.toml has no rule for {name}: list the packages that may use it"
        if name in config["graph"]["exclude"]:
            continue
        for used in {dependency["name"] for dependency in package["dependencies"]}:
            if used in users and name not in users[used]:
                yield f"deny.toml does not let {name} use {used}: add the edge and its reason"


def features() -> Iterator[str]:
    """`cargo test -p CORE` reuses every library that `cargo test` has built."""

    def builds(*selection: str) -> set[str]:
        tree = output("cargo", "tree", "--prefix=none", "--format={p} [{f}]", *selection)
        return {line.removesuffix(" (*)") for line in tree.splitlines()}

    together = builds()
    for core in cores():
        for build in sorted(builds(f"--package={core}") - together):
            others = [other for other in together if other.split()[:2] == build.split()[:2]]
            yield f"{core} rebuilds {others} as {build}: add the features to crates/parts/internal/workspace-hack"


def layers() -> Iterator[str]:
    """The top-level modules of some crates import in one direction."""
    for crate in LAYERED_CRATES:
        source = Path("crates", crate, "src")
        # An import from the crate's root counts for the module that defines the item.
        homes = {
            name: module
            for module, path in re.findall(r"pub use (\w+)([^;]+);", code_of(source / "lib.rs"))
            for name in re.findall(r"(\w+)(?=[,}]|$)", path)
        }
        imports: dict[str, set[str]] = defaultdict(set)
        for file in source.rglob("*.rs"):
            module = file.relative_to(source).parts[0].removesuffix(".rs")
            if file.name != "tests.rs":
                imports[module] |= {homes.get(name, name) for name in root_names(code_of(file))}
                imports[module].discard(module)
        try:
            graphlib.TopologicalSorter(imports).prepare()
        except graphlib.CycleError as error:
            cycle = " imports ".join(reversed(error.args[1]))
            yield f"in {crate}, {cycle}: move what they share into the lowest of them"


def code_of(file: Path) -> str:
    """A Rust file without its comments and unit tests."""
    code = file.read_text().split("\nmod tests {")[0]
    return re.sub(r"^ *//.*", "", code, flags=re.MULTILINE)


def root_names(code: str) -> list[str]:
    """The first name of each path that starts at the crate's root."""
    groups = re.findall(r"crate::\{([^;]+);", code)
    grouped = [name for group in groups for name in re.findall(r"(?:^|,)\s*(\w+)", group)]
    return re.findall(r"crate::(\w+)", code) + grouped


def printing() -> Iterator[str]:
    """Libraries log through `log`, and leave standard error to their programs."""
    for directory, package in packages().items():
        if not directory.is_relative_to("crates") or package["name"] in PRINTING_PACKAGES:
            continue
        for path in (directory / "src").rglob("*.rs"):
            is_library = not {"bin", "main.rs", "tests", "tests.rs"} & set(path.parts)
            prints = re.search(r"\beprint(ln)?!|stderr\(\)\.write|!\(\S*stderr\(\)", code_of(path))
            if is_library and prints and str(path) not in PRINTING_FILES:
                yield f"{path} prints to standard error: return an error, or use `log`"


def thin() -> Iterator[str]:
    """The example VMM compiles few of our crates, and `kvm-host` compiles no C."""

    def compiled(package: str) -> set[str]:
        tree = output("cargo", "tree", "--edges=no-dev", "--prefix=none", f"--package={package}")
        return {line.split()[0] for line in tree.splitlines()} - {package}

    ours = compiled("example-vmm") & {package["name"] for package in packages().values()}
    if len(ours) > VMM_CRATES_MAX:
        yield f"example-vmm compiles {sorted(ours)}: remove all but {VMM_CRATES_MAX} of them"
    if "cc" in compiled("kvm-host"):
        yield "kvm-host needs a C compiler: see `cargo tree -p kvm-host -i cc`"


def scripts() -> Iterator[str]:
    """Shell and Python pass their linters, except for the files in .ci/unchecked-scripts."""
    unchecked = Path(".ci/unchecked-scripts").read_text().splitlines()
    shell, python = [], []
    for path in source_files():
        if str(path) in unchecked:
            continue
        with path.open("rb") as file:
            first_line = file.readline(100)
        if path.suffix == ".sh" or re.match(rb"#!/.*\b(ba)?sh\b", first_line):
            shell.append(path)
        elif path.suffix == ".py" or re.match(rb"#!/.*\bpython", first_line):
            python.append(path)
    typed = [p for p in python if "tests" not in p.parts and not p.name.startswith("test_")]
    mypy = "mypy --disallow-untyped-defs --follow-imports=silent --scripts-are-modules"
    for command, paths in [
        ("shellcheck --external-sources", shell),
        # SIM905 would spread each list of words over many lines.
        ("ruff check --no-cache --ignore=SIM905", python),
        (f"{mypy} --cache-dir={os.devnull}", typed),
    ]:
        if subprocess.call([*command.split(), *paths]):
            yield f"{command.split()[0]} failed: see its messages above"


def tests() -> Iterator[str]:
    """No test is hidden by a feature, a missing `mod` or `test = false`, or is in two tiers."""
    command = ["cargo", "nextest", "list", "--tests", "--message-format=json"]
    # The same builds as in the step `system`: the cores, rdd for clusters, and all other packages.
    others = ["--cargo-profile=ci", *TESTED_PACKAGES, *(f"--exclude={core}" for core in cores())]
    selections = [[], ["--package=rdd", "--features=cluster"], others]
    listings = [json.loads(output(*command, *selection)) for selection in selections]
    built = defaultdict(set)
    for suite in chain(*(listing["rust-suites"].values() for listing in listings)):
        for name, case in suite["testcases"].items():
            built[suite["package-name"]].add(name.split("::")[-1])
            if re.search("(^|::)long_", name) and not case["ignored"]:
                yield f'{name} is named as a long test: add #[ignore = "long test"], or rename it'
    members = packages()
    for path in source_files():
        if path.suffix != ".rs" or str(path) in TESTED_BY_SHARDS:
            continue
        if path.is_relative_to("crates/rdd-ballista"):
            continue  # A workspace of its own, which the shard `ballista` tests.
        package = next((members[p]["name"] for p in path.parents if p in members), None)
        known = built[package]
        for name in re.findall(r"#\[test\]\s*(?:#\[[^\]]*\]\s*)*fn (\w+)", path.read_text()):
            if name not in known | TESTED_BY_SHARDS:
                yield f"{path}: no command runs {name}: check its module, target and features"


def main() -> None:
    os.chdir(Path(__file__).resolve().parents[1])
    functions = (deprecations, edges, features, layers, printing, scripts, tests, thin)
    checks = {check.__name__: check for check in functions}
    if not sys.argv[1:] or not checks.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    if errors := [error for name in sys.argv[1:] for error in checks[name]()]:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
