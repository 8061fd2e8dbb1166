"""Turns results into Markdown tables."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import geometric_mean

# Costs by suite, case and engine.
Costs = dict[str, dict[str, dict[str, float]]]

# How the tables spell the benchmarks' own names of cases and engines.
LABELS = {
    "int": "integer arithmetic",
    "sha256": "SHA-256",
    "matmul_sse2": "matrix product, SSE2",
    "interp_goto": "threaded interpreter",
    "fib_callret": "calls and returns",
    "chase": "pointer chase",
    "sqrt_fp": "square roots",
    "icall": "indirect calls",
    "Plain": "no hook:",
    "BlockHook": "block hook:",
    "MemoryHook": "memory hooks:",
    "RestoreAndRun": "restore, then 64 bytes:",
    "git": "git on 5,000 files",
    "tar": "tar and rm of 5,000 files",
    "configure": "./configure",
    "pandas": "importing pandas",
    "cargo": "cargo build",
    "sqlite": "SQLite, 5,000 transactions",
    "touch": "touching 1 GiB",
    "futex": "futex ping-pong",
    "file": "shared file, 512 MiB each way",
    "bulk": "forwarded port, 1 GiB",
    "requests": "forwarded port, 20,000 requests",
    "disk": "virtio disk, 512 MiB each way",
    "python": "Python",
    "forks": "2,000 forks",
    "group": "sum by key",
    "words": "word count, 200 MB",
    "reduce": "reduce by key",
    "pagerank": "PageRank",
    "gvisor": "gVisor, exclusive",
    "gvisor-shared": "gVisor, shared",
    "polars": "Polars",
    "duckdb": "DuckDB",
    "spark": "Spark",
    "pyspark": "PySpark",
}


def label(name: str) -> str:
    first, *rest = name.removesuffix(" MB").replace(" jvm", "").split()
    return " ".join([LABELS.get(first, first), *rest])


def number(value: float) -> str:
    """Two significant digits, which is all that a shared machine reproduces."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def peer_ratio(ratio: float) -> str:
    """Bold if the peer wins."""
    return f"**{number(ratio)}**" if ratio > 1 else number(ratio)


def span(ratios: list[float], show: Callable[[float], str] = peer_ratio) -> str:
    """One ratio, or the lowest and the highest if they differ."""
    lowest = show(min(ratios))
    highest = show(max(ratios))
    return highest if lowest == highest else f"{lowest} to {highest}"


def markdown(header: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [header, ["---"] * len(header), *rows])


@dataclass(frozen=True)
class Table:
    """Our cost in each case of a suite, and its ratio to that of each other engine."""

    suite: str
    # The crate and the work under which the front page shows it.
    subject: tuple[str, str]
    # Guards against a benchmark that skips a case, or changes the format of its output.
    case_count: int
    unit: str
    peers: list[str]
    # Engines that do less work, such as the bare host.
    baselines: list[str] = field(default_factory=list)
    ours: str = "ours"
    # The number of cases that an engine does not run.
    omitted: dict[str, int] = field(default_factory=dict)

    def ratios(self, costs: Costs, other: str) -> dict[str, float]:
        cases = costs.get(self.suite, {}).items()
        return {case: row[self.ours] / row[other] for case, row in cases if other in row}

    def render(self, costs: Costs, *repeats: Costs) -> str:
        """Our cost is that of the first run, and the ratios span all runs."""
        cases = {case: row for case, row in costs[self.suite].items() if self.ours in row}
        others = self.peers + self.baselines
        ratios = {other: self.ratios(costs, other) for other in others}
        counts = {len(cases), *(len(ratios[o]) + self.omitted.get(o, 0) for o in others)}
        if counts != {self.case_count}:
            raise ValueError(f"{self.suite} needs {self.case_count} cases beside {others}: {cases}")

        def cell(case: str, other: str) -> str:
            if case not in ratios[other]:
                return ""
            runs = [self.ratios(run, other) for run in (costs, *repeats)]
            show = peer_ratio if other in self.peers else number
            return span([run[case] for run in runs if case in run], show)

        return markdown(
            ["case", f"ours, {self.unit}", *(f"ours / {label(other)}" for other in others)],
            [
                [label(case), number(row[self.ours]), *(cell(case, other) for other in others)]
                for case, row in cases.items()
            ],
        )


TABLES = {
    "guest-paging": Table(
        "guest-paging", ("guest-paging", "page walks"), 2, "ns", ["Unicorn", "x86_64"]
    ),
    "walks-without-lto": Table(
        "walks-without-lto", ("guest-paging", "the same without LTO"), 2, "ns", ["x86_64"]
    ),
    "inspection": Table(
        "inspection",
        ("guest-paging", "inspection"),
        9,
        "ns",
        ["memflow"],
        ["recursion", "slice", "copy"],
        omitted={"recursion": 7, "slice": 7, "copy": 3},
    ),
    "microbenchmarks": Table(
        "microbenchmarks", ("x86-dbt", "microbenchmarks"), 10, "ns", ["QEMU TCG"], ["host"]
    ),
    "functions": Table("functions", ("x86-dbt", "hooks"), 12, "µs", ["Unicorn"]),
    "unicorn": Table("unicorn", ("x86-dbt", "C interface"), 5, "ns", ["Unicorn"]),
    "unicorn-operations": Table(
        "unicorn-operations", ("x86-dbt", "C operations"), 10, "ns", ["Unicorn"]
    ),
    "qiling": Table("qiling", ("x86-dbt", "Qiling"), 2, "s", ["Unicorn"]),
    "virtqueue": Table(
        "virtqueue", ("virtqueue", "descriptor chains"), 8, "ns", ["virtio-queue"], ["unsafe loop"]
    ),
    "e1000": Table("e1000", ("e1000", "sending packets"), 3, "ns", ["QEMU"]),
    "vtd": Table("vtd", ("vtd", "IOTLB hits"), 4, "ns", ["vm-memory"]),
    "raft-log": Table(
        "raft-log",
        ("raft-log", "commits in memory"),
        5,
        "ns",
        ["raft-rs", "openraft"],
        ours="raft-log",
    ),
    "raft-node": Table(
        "raft-node",
        ("raft-log", "durable writes in `raft-node`"),
        2,
        "µs",
        ["openraft", "openraft-pipelined"],
        ours="raft-node",
    ),
    "spark": Table(
        "spark",
        ("rdd", "batch jobs"),
        4,
        "s",
        ["spark jvm", "pyspark", "polars"],
        ["by hand"],
        ours="rdd",
    ),
    "csv": Table("csv", ("rdd", "CSV"), 3, "s", ["polars", "duckdb"], ours="rdd"),
    "csv-memory": Table("csv", ("rdd", "CSV"), 3, "MB", ["polars MB", "duckdb MB"], ours="rdd MB"),
    "tpch": Table("tpch", ("rdd", "TPC-H"), 22, "s", ["polars", "duckdb"], ours="rdd"),
    "tpch-plain": Table(
        "tpch-plain", ("rdd", "plain TPC-H"), 4, "s", ["polars", "duckdb"], ours="rdd"
    ),
    "jobs": Table("jobs", ("rdd", "tables"), 10, "s", ["polars", "duckdb"], ours="own"),
    "jobs-standard": Table(
        "jobs", ("rdd", "tables"), 10, "s", ["polars", "duckdb"], ours="standard"
    ),
    "more-jobs": Table("more-jobs", ("rdd", "tables"), 6, "s", ["polars", "duckdb"], ours="own"),
    "jobs-memory": Table(
        "jobs", ("rdd", "tables"), 10, "MB", ["polars MB", "duckdb MB"], ours="own MB"
    ),
    "streams": Table("streams", ("chandy-lamport", "keyed counts"), 2, "ns", ["Flink", "timely"]),
    "nexmark": Table("nexmark", ("chandy-lamport", "Nexmark"), 10, "ns", ["Flink"]),
    "kafka": Table("kafka", ("chandy-lamport", "copying a topic"), 1, "ns", ["Kafka Streams"]),
    "boot": Table("boot", ("softmetal", "boot"), 3, "s", ["QEMU TCG"]),
    "programs": Table("programs", ("softmetal", "programs"), 4, "s", ["QEMU TCG"], ["host"]),
    "programs-translated": Table(
        "programs", ("softmetal", "programs"), 4, "s", ["QEMU TCG"], ["host"], ours="translated"
    ),
    "soft-kvm": Table("soft-kvm", ("softmetal", "`soft-kvm`"), 3, "s", ["QEMU TCG"]),
    "everyday": Table(
        "everyday",
        ("softmetal", "everyday jobs"),
        16,
        "s",
        ["gvisor-shared"],
        ["host"],
        omitted={"gvisor-shared": 3, "host": 1},
    ),
    "everyday-private": Table(
        "everyday", ("softmetal", "everyday jobs"), 13, "s", ["gvisor"], ours="private"
    ),
}

# The front page has one row for all configurations of a peer.
PEER_OF_CONFIGURATION = {
    "gvisor": "gVisor",
    "gvisor-shared": "gVisor",
    "openraft-pipelined": "openraft",
    "pyspark": "Spark",
}


@dataclass
class Comparison:
    """Everything that was timed for one crate beside one peer."""

    works: list[str] = field(default_factory=list)
    # The ratios of all cases, for each table, configuration and run.
    series: list[list[float]] = field(default_factory=list)


def comparisons(runs: list[Costs]) -> dict[tuple[str, str], Comparison]:
    """By crate and peer. Every table of times contributes, so no figure is chosen by hand."""
    found: dict[tuple[str, str], Comparison] = defaultdict(Comparison)
    for table in TABLES.values():
        if table.unit == "MB":
            continue
        crate, work = table.subject
        # A guest's user feels the distance to the bare host, so that baseline counts as a peer.
        host = ["host"] if "host" in table.baselines else []
        for peer in table.peers + host:
            for run in runs:
                ratios = [*table.ratios(run, peer).values()]
                if not ratios:
                    continue
                comparison = found[crate, PEER_OF_CONFIGURATION.get(peer, label(peer))]
                comparison.series.append(ratios)
                if work not in comparison.works:
                    comparison.works.append(work)
    return found


def headlines(runs: list[Costs]) -> str:
    rows = []
    for (crate, peer), comparison in comparisons(runs).items():
        means = span([geometric_mean(ratios) for ratios in comparison.series])
        worst = peer_ratio(max(max(ratios) for ratios in comparison.series))
        rows.append([f"`{crate}`", peer, ", ".join(comparison.works), means, worst])
    return markdown(["crate", "peer", "work", "geometric mean", "worst case"], rows)
