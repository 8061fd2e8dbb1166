"""Turns results into Markdown tables."""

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


def markdown(header: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [header, ["---"] * len(header), *rows])


@dataclass(frozen=True)
class Table:
    """Our cost in each case of a suite, and its ratio to that of each other engine."""

    suite: str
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
        cases = costs[self.suite].items()
        return {case: row[self.ours] / row[other] for case, row in cases if other in row}

    def render(self, costs: Costs) -> str:
        cases = {case: row for case, row in costs[self.suite].items() if self.ours in row}
        others = self.peers + self.baselines
        ratios = {other: self.ratios(costs, other) for other in others}
        counts = {len(cases), *(len(ratios[o]) + self.omitted.get(o, 0) for o in others)}
        if counts != {self.case_count}:
            raise ValueError(f"{self.suite} needs {self.case_count} cases beside {others}: {cases}")

        def cell(case: str, other: str) -> str:
            if case not in ratios[other]:
                return ""
            return (peer_ratio if other in self.peers else number)(ratios[other][case])

        return markdown(
            ["case", f"ours, {self.unit}", *(f"ours / {label(other)}" for other in others)],
            [
                [label(case), number(row[self.ours]), *(cell(case, other) for other in others)]
                for case, row in cases.items()
            ],
        )


TABLES = {
    "guest-paging": Table("guest-paging", 2, "ns", ["Unicorn", "x86_64"]),
    "virtqueue": Table("virtqueue", 8, "ns", ["virtio-queue"], ["unsafe loop"]),
    "e1000": Table("e1000", 3, "ns", ["QEMU"]),
    "vtd": Table("vtd", 4, "ns", ["vm-memory"]),
    "microbenchmarks": Table("microbenchmarks", 10, "ns", ["QEMU TCG"], ["host"]),
    "functions": Table("functions", 12, "µs", ["Unicorn"]),
    "unicorn": Table("unicorn", 5, "ns", ["Unicorn"]),
    "qiling": Table("qiling", 2, "s", ["Unicorn"]),
    "raft-log": Table("raft-log", 5, "ns", ["raft-rs"], ours="raft-log"),
    "raft-node": Table("raft-node", 2, "µs", ["openraft", "openraft-pipelined"], ours="raft-node"),
    "csv": Table("csv", 3, "s", ["polars", "duckdb"], ours="rdd"),
    "csv-padded": Table("csv", 3, "s", ["polars", "duckdb"], ours="rdd-padded"),
    "csv-memory": Table("csv", 3, "MB", ["polars MB", "duckdb MB"], ours="rdd MB"),
    "tpch": Table("tpch", 22, "s", ["polars", "duckdb"], ours="rdd"),
    "spark": Table("spark", 4, "s", ["spark jvm", "pyspark", "polars"], ["by hand"], ours="rdd"),
    "streams": Table("streams", 2, "ns", ["Flink", "timely"]),
    "nexmark": Table("nexmark", 10, "ns", ["Flink"]),
    "boot": Table("boot", 3, "s", ["QEMU TCG"]),
    "programs": Table("programs", 4, "s", ["QEMU TCG"], ["host"]),
    "programs-translated": Table("programs", 4, "s", ["QEMU TCG"], ["host"], ours="translated"),
    "soft-kvm": Table("soft-kvm", 3, "s", ["QEMU TCG"]),
    "everyday": Table(
        "everyday", 16, "s", ["gvisor-shared"], ["host"], omitted={"gvisor-shared": 3, "host": 1}
    ),
    "everyday-private": Table("everyday", 13, "s", ["gvisor"], ours="private"),
}

# Subject, work, table and peer.
HEADLINES = [
    ("guest-paging", "page walks", "guest-paging", "Unicorn"),
    ("guest-paging", "the same; the peer checks no permissions", "guest-paging", "x86_64"),
    ("x86-dbt", "ten microbenchmarks", "microbenchmarks", "QEMU TCG"),
    ("virtqueue", "serving descriptor chains", "virtqueue", "virtio-queue"),
    ("e1000", "sending packets", "e1000", "QEMU"),
    ("vtd", "IOTLB hits", "vtd", "vm-memory"),
    ("raft-log", "commits in memory", "raft-log", "raft-rs"),
    ("rdd", "word count, reduce, sort, PageRank", "spark", "spark jvm"),
    ("rdd", "group, join and sort of CSV files", "csv", "polars"),
    ("rdd", "the 22 queries of TPC-H, on Parquet", "tpch", "duckdb"),
    ("chandy-lamport", "keyed counts in `dataflow`, with snapshots", "streams", "Flink"),
    ("chandy-lamport", "the same; the peer takes no snapshots", "streams", "timely"),
    ("softmetal", "booting Linux", "boot", "QEMU TCG"),
    ("softmetal", "everyday jobs such as git and pytest", "everyday", "gvisor-shared"),
    ("softmetal", "the same with `--private`", "everyday-private", "gvisor"),
    ("softmetal", "everyday jobs, network and disk", "everyday", "host"),
]


def headlines(costs: Costs) -> str:
    rows = []
    for subject, work, table, peer in HEADLINES:
        ratios = TABLES[table].ratios(costs, peer).values()
        summary = peer_ratio(geometric_mean(ratios)), peer_ratio(max(ratios))
        rows.append([f"`{subject}`", work, label(peer), *summary])
    return markdown(["crate", "work", "peer", "geometric mean", "worst case"], rows)
