#!/usr/bin/env python3
"""Builds the fuzz targets with stable Rust, and runs each for a fixed time.

A run continues from fuzz/corpus. The exit status is 1 if any target fails.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

FUZZ = Path(__file__).resolve().parent
# The targets of the eight core crates and of soft-kvm.
CORE = re.compile(
    r"(e1000|vtd|virtqueue|raft(?!_node)|rdd|snapshot|kvm_requests).*|direct_paging|nested_walk"
    r"|page_walk|paging_tlb|shadow|two_stages|interpreter|native_unit|self_modifying|svm|vmx"
    r"|emulator|address_space"
)
ROW = "{:22} {:>11} {:>12} {:>8} {:>7}  {}"


def build(targets: list[str], sanitizer: str, feature: str) -> Path:
    """Builds the targets, or all if there are none. Returns the directory of the programs."""
    directory = Path(os.environ.get("CARGO_TARGET_DIR", FUZZ.parent / "target")).resolve()
    host = subprocess.check_output(["rustc", "--print=host-tuple"], text=True).strip()
    environment = {
        "CARGO_PROFILE_RELEASE_OPT_LEVEL": "2",
        "CARGO_PROFILE_RELEASE_LTO": "off",
        "RUSTFLAGS": "-Cdebuginfo=0",
        **os.environ,
    }
    if sanitizer != "none":
        environment["RUSTC_BOOTSTRAP"] = "1"
    # The targets generate valid input themselves, so tracing comparisons would only cost time.
    command = ["cargo", "fuzz", "build", f"--sanitizer={sanitizer}", "--no-trace-compares"]
    command += ["--no-default-features", f"--features={feature}"]
    command += ["--codegen-units=64", f"--target={host}", f"--target-dir={directory}"]
    for selection in [[target] for target in targets] or [[]]:
        if subprocess.call(command + selection, cwd=FUZZ.parent, env=environment):
            sys.exit("the build failed; it needs a C++ compiler and `cargo install cargo-fuzz`")
    return directory / host / "release"


def child_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def run(program: Path, seconds: int) -> bool:
    """Fuzzes one target, and prints its row. Returns whether it passed."""
    corpus, artifacts = FUZZ / "corpus" / program.name, FUZZ / "artifacts" / program.name
    for directory in corpus, artifacts:
        directory.mkdir(parents=True, exist_ok=True)
    log = artifacts / "log"
    command = [str(program), str(corpus), *map(str, FUZZ.glob(f"regressions/{program.name}"))]
    command += [f"-max_total_time={seconds}", f"-artifact_prefix={artifacts}/", "-timeout=30"]
    # The entropic schedule takes as long as a small target.
    command += ["-max_len=256", "-len_control=0", "-entropic=0", "-print_final_stats=1"]
    before = child_cpu_seconds()
    # A target that fails cannot remove its files.
    with log.open("w") as file, tempfile.TemporaryDirectory() as scratch:
        environment = {**os.environ, "TMPDIR": scratch}
        status = subprocess.call(command, stdout=file, stderr=file, env=environment)
    used = max(child_cpu_seconds() - before, 0.01)
    text = log.read_text(errors="replace")
    runs, edges = (
        max(map(int, re.findall(rf"{label}: (\d+)", text)), default=0)
        for label in ("number_of_executed_units", "cov")
    )
    result = f"FAILED: see {os.path.relpath(log)}" if status else "ok"
    print(ROW.format(program.name, runs, round(used), round(runs / used), edges, result))
    sys.stdout.flush()
    return status == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help="default: all")
    for kind, default in ("core", 600), ("other", 120):
        text = f"time for each {kind} target; default: {default}"
        parser.add_argument(f"--{kind}", type=int, default=default, metavar="SECONDS", help=text)
    parser.add_argument("--sanitizer", choices=["none", "address"], default="none")
    parser.add_argument("--feature", default="full", help="a core crate that has all the TARGETs")
    options = parser.parse_args()
    known = sorted(path.stem for path in FUZZ.glob("fuzz_targets/*.rs"))
    if unknown := set(options.targets) - set(known):
        parser.error(f"there is no target {min(unknown)}; choose from {', '.join(known)}")
    if min(options.core, options.other) < 1:
        parser.error("each time must be at least 1 second")
    if options.feature != "full" and not options.targets:
        parser.error("--feature builds only some targets; name them")
    programs = build(options.targets, options.sanitizer, options.feature)
    print(ROW.format("target", "executions", "CPU seconds", "per sec", "edges", "result"))
    passed = [
        run(programs / target, options.core if CORE.fullmatch(target) else options.other)
        for target in options.targets or known
    ]
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
