#!/usr/bin/env python3
"""Replays fuzz/corpus, and prints the line coverage of the eight core crates.

Writes annotated sources to fuzz/coverage/html.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
OUTPUT = ROOT / "fuzz/coverage"
# For each core, the paths below src/ that handle input from a guest, a peer or a disk.
EXPOSED = {
    "chandy-lamport": r"(?!sim|mutation|storage/|state/tree)",
    "e1000": r"",
    "guest-paging": r"",
    "raft-log": r"(?!sim|model|mutation|wal/files)",
    "rdd": r"scheduler/|storage/(block|run_file)\.rs|plan/job\.rs|operators/shuffle\.rs",
    "virtqueue": r"(?!testing)",
    "vtd": r"",
    "x86-dbt": r"",
}
# Cargo applies it only to this workspace, so other libraries are not instrumented.
WRAPPER = '#!/bin/sh\nexec "$@" -Cinstrument-coverage -Copt-level=0\n'


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def llvm_tool(name: str) -> str:
    """The profile format changes between versions, so the tool must match the compiler."""
    version = re.findall(r"LLVM version: (\d+)", output("rustc", "-vV"))[0]
    bundled = Path(output("rustc", "--print=target-libdir").strip()).parent / "bin"
    tool = shutil.which(name, path=bundled) or shutil.which(f"{name}-{version}")
    return tool or sys.exit(f"{name} is missing: install llvm-{version}, or rustup's llvm-tools")


def build() -> str:
    """Returns the path of the harness's instrumented test program."""
    wrapper = OUTPUT / "rustc-wrapper"
    wrapper.write_text(WRAPPER)
    wrapper.chmod(0o755)
    # Build scripts are instrumented, too.
    os.environ.update(RUSTC_WORKSPACE_WRAPPER=str(wrapper), LLVM_PROFILE_FILE=os.devnull)
    command = "cargo test -p fuzz-harness --no-run --message-format=json-render-diagnostics"
    messages = map(json.loads, output(*command.split()).splitlines())
    return next(m["executable"] for m in messages if m.get("target", {}).get("name") == "targets")


def summary(files: list[dict[str, int]]) -> str:
    covered, count = (sum(lines[key] for lines in files) for key in ("covered", "count"))
    return f"{100 * covered // count} % of {count}"


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    corpus, raw, profile = ROOT / "fuzz/corpus", OUTPUT / "all.profraw", OUTPUT / "all.profdata"
    if not corpus.is_dir():
        sys.exit("there is no corpus: run fuzz/campaign.py first")
    profdata, cov = llvm_tool("llvm-profdata"), llvm_tool("llvm-cov")
    OUTPUT.mkdir(exist_ok=True)
    program = build()
    os.environ.update(SOFTMETAL_FUZZ_CORPUS=str(corpus), LLVM_PROFILE_FILE=str(raw))
    if subprocess.call([program, "--quiet", "fixed_bugs_stay_fixed"], stdout=sys.stderr):
        sys.exit("an input of the corpus fails: see the last path above")
    output(profdata, "merge", "-sparse", raw, "-o", profile)
    sources = {crate: f"{ROOT}/crates/{crate}/src/" for crate in EXPOSED}
    arguments = [program, f"-instr-profile={profile}", *sources.values()]
    html = ["-format=html", "-show-instantiations=false", f"-output-dir={OUTPUT}/html"]
    output(cov, "show", *html, *arguments)
    files = json.loads(output(cov, "export", "-summary-only", *arguments))["data"][0]["files"]
    print(f"{'crate':16}{'exposed lines':>16}{'all lines':>16}")
    for crate, source in sources.items():
        exposed, whole = (
            summary([f["summary"]["lines"] for f in files if re.match(pattern, f["filename"])])
            for pattern in (f"{re.escape(source)}({EXPOSED[crate]})", re.escape(source))
        )
        print(f"{crate:16}{exposed:>16}{whole:>16}")


if __name__ == "__main__":
    main()
