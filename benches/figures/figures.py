"""Measures all suites, and rewrites results.json and the tables and charts that show it."""

import argparse
import datetime
import importlib.metadata
import json
import os
import re
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from typing import Any

from report import TABLES, Costs, headlines, markdown
from suites import SUITES, WORK

RESULTS = Path("benches/results.json")
PAGES = [Path("README.md"), Path("benches/README.md")]
GENERATED = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
# Replaces the table of a suite that is newer than the results.
UNMEASURED = "The run above did not include this suite. `benches/measure --add` records it.\n"
# Of one core.
IDLE_LOAD = 0.15


def shell(command: str) -> str:
    done = subprocess.run(command, shell=True, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stdout}error: this failed: {command}\nFix it, then pass --resume.")
    return done.stdout


def busy_seconds() -> float:
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def wait_until_idle() -> None:
    os.sync()
    for _ in range(60):
        before = busy_seconds()
        time.sleep(1)
        if busy_seconds() - before < IDLE_LOAD:
            return
    sys.exit("error: the machine is busy: stop its other work, then pass --resume")


def measure(names: list[str], resume: bool) -> Costs:
    Path(WORK).mkdir(parents=True, exist_ok=True)
    # A resumed run must not mix measurements of different sources.
    sources = shell("(git rev-parse HEAD; git diff HEAD -- crates) | cksum").split()[0]
    outputs = {name: Path(WORK, f"{name}-{sources}.txt") for name in names}
    if not resume:
        for output in outputs.values():
            output.unlink(missing_ok=True)
    pending = [name for name in names if not outputs[name].exists()]
    for build in dict.fromkeys(build for name in pending for build in SUITES[name].builds):
        shell(build)
    costs: Costs = {name: {} for name in names}
    for position, name in enumerate(names, 1):
        print(f"=== {name}, {position} of {len(names)}", flush=True)
        if name in pending:
            wait_until_idle()
            outputs[name].write_text(shell(SUITES[name].command))
        for case, engine, cost in SUITES[name].parse(outputs[name].read_text()):
            costs[name].setdefault(case, {})[engine] = float(f"{cost:.4g}")
        try:
            print(*(t.render(costs) for t in TABLES.values() if t.suite == name), sep="\n")
        except (KeyError, ValueError) as error:
            sys.exit(f"error: {error}\nRead {outputs[name]}, delete it, then pass --resume.")
    return costs


def machine() -> dict[str, str]:
    cpu = dict(re.findall(r"(.+?)\t+: (.*)", Path("/proc/cpuinfo").read_text()))
    kind = "vCPUs" if "hypervisor" in cpu["flags"].split() else "threads"
    if "ospke" not in cpu["flags"].split():
        kind += ", no protection keys"
    return {
        "date": datetime.date.today().isoformat(),
        "processor": f"{cpu['model name']}, family {cpu['cpu family']}, {os.cpu_count()} {kind}",
        "host kernel": "Linux " + ".".join(os.uname().release.split(".")[:2]),
    }


def environment() -> dict[str, str]:
    """The machine, and the versions of everything that was measured."""
    crates = {
        package["name"]: package["version"]
        for directory in ("benches/peers/raft", "benches/peers", ".")
        for package in tomllib.loads(Path(directory, "Cargo.lock").read_text())["package"]
    }
    rust_peers = "memflow openraft raft raft-engine timely unicorn-engine virtio-queue vm-memory"
    rust_peers += " x86_64"
    python_peers = "apache-flink-libraries duckdb polars pyspark qiling unicorn"
    versions = [f"{name} {crates[name]}" for name in rust_peers.split()]
    versions += [f"{name} {importlib.metadata.version(name)}" for name in python_peers.split()]
    for program in "qemu-system-x86_64", "runsc", "java":
        version = re.findall(r" (\d\S*)", shell(f"{program} --version"))[0]
        versions.append(f"{program} {version}")
    return {
        **machine(),
        "softmetal": f"{crates['softmetal']}, built with Rust {shell('rustc -V').split()[1]}",
        "peers": ", ".join(sorted(versions)),
    }


def all_runs(results: dict[str, Any]) -> list[Costs]:
    """The main run first."""
    return [results["costs"], *(repeat["costs"] for repeat in results.get("repeats", []))]


def other_machines(results: dict[str, Any], suite: str) -> str:
    """Says where a suite ran, unless the table at the top of the page does."""
    text = ""
    where = results.get("added", {}).get(suite, {})
    if not where.items() <= results["environment"].items():
        text += f"\nMeasured on {', '.join(where.values())}.\n"
    for repeat in results.get("repeats", []):
        if suite in repeat["costs"]:
            text += f"\nThe ranges include a run on {', '.join(repeat['machine'].values())}.\n"
    return text


def generated_pages() -> dict[Path, str]:
    results = json.loads(RESULTS.read_text())
    runs = all_runs(results)
    blocks = {}
    for name, table in TABLES.items():
        if table.suite in results["costs"]:
            blocks[name] = table.render(*runs) + other_machines(results, table.suite)
        else:
            blocks[name] = UNMEASURED
    blocks["headlines"] = headlines(runs)
    blocks["environment"] = markdown(["", "this run"], [*map(list, results["environment"].items())])
    pages = {
        page: GENERATED.sub(
            lambda old: f"{old[1]}\n{blocks.pop(old[2])}\n{old[3]}", page.read_text()
        )
        for page in PAGES
    }
    if blocks:
        sys.exit(f"error: no page shows {', '.join(blocks)}: add a marker to {PAGES[-1]}")
    return pages


def render() -> None:
    # --check must work without matplotlib.
    import charts

    for page, text in generated_pages().items():
        page.write_text(text)
    charts.draw(all_runs(json.loads(RESULTS.read_text())), Path("benches/doc"))


def main() -> None:
    parser = argparse.ArgumentParser("benches/measure", description=__doc__)
    add = parser.add_mutually_exclusive_group().add_argument
    add("--only", nargs="+", choices=SUITES, metavar="SUITE", help="only print: %(choices)s")
    add("--add", nargs="+", choices=SUITES, metavar="SUITE", help="record only these suites")
    add("--repeat", nargs="+", choices=SUITES, metavar="SUITE", help="record a further run of them")
    add("--resume", action="store_true", help="continue a run that failed or was interrupted")
    add("--render", action="store_true", help="rewrite tables and charts from results.json")
    add("--check", action="store_true", help="fail if a table differs from results.json")
    options = parser.parse_args()
    if options.check:
        for page, text in generated_pages().items():
            if text != page.read_text():
                sys.exit(f"error: {page} differs from {RESULTS}: run benches/measure --render")
    elif options.only:
        measure(options.only, resume=False)
    elif options.add:
        results = json.loads(RESULTS.read_text())
        results["costs"] |= measure(options.add, resume=False)
        results.setdefault("added", {}).update(dict.fromkeys(options.add, machine()))
        # Further runs of these suites measured the older code.
        for repeat in results.get("repeats", []):
            for suite in options.add:
                repeat["costs"].pop(suite, None)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        render()
    elif options.repeat:
        results = json.loads(RESULTS.read_text())
        repeat = {"machine": machine(), "costs": measure(options.repeat, resume=False)}
        results.setdefault("repeats", []).append(repeat)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        render()
    elif options.render:
        render()
    else:
        costs = measure([*SUITES], options.resume)
        results = {"environment": environment(), "costs": costs}
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        render()


if __name__ == "__main__":
    main()
