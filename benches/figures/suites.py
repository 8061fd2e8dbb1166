"""The measured benchmarks: how to build and run each one, and how to read its output."""

import re
import shlex
import sys
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass

# Case, engine and cost. A lower cost is always better.
Samples = Iterator[tuple[str, str, float]]
Parser = Callable[[str], Samples]


@dataclass(frozen=True)
class Suite:
    """Shell commands for the repository's root, and the parser of the last one's output."""

    builds: list[str]
    command: str
    parse: Parser


def lines(pattern: str, output: str) -> list[tuple[str, ...]]:
    """The groups of each line that starts with `pattern`, in which `#` is a group for a number."""
    pattern = pattern.replace(" ", " +").replace("#", r"(\d[\d,]*(?:\.\d+)?)")
    return re.findall(f"^ *{pattern}", output, re.MULTILINE)


def columns(pattern: str, *engines: str) -> Parser:
    """For lines that have a case, then the cost of each engine."""

    def parse(output: str) -> Samples:
        for case, *costs in lines(pattern, output):
            for engine, cost in zip(engines, costs, strict=True):
                yield " ".join(case.split()), engine, float(cost)

    return parse


def parse_inspection(output: str) -> Samples:
    for case, costs in lines("(.+): (ours .+)", output):
        for cost in costs.split(", "):
            engine, time = cost.split()
            yield case, engine, float(time)


def parse_virtqueue(output: str) -> Samples:
    pattern = r"# # event \| # # # \S+ #"
    for length, batch, by_hand, serve, pop, peer in lines(pattern, output):
        for method, ours in ("serve", serve), ("pop", pop):
            case = f"`{method}`, chains of {length}, batches of {batch}"
            yield case, "ours", float(ours)
            yield case, "virtio-queue", float(peer)
            yield case, "unsafe loop", float(by_hand)


def parse_vtd(output: str) -> Samples:
    lookups_per_iteration = 4096
    for engine, pages, time in lines(r"test vtd/lookup/(\S+)/# \.\.\. bench: #", output):
        yield f"{int(pages):,} pages", engine, float(time.replace(",", "")) / lookups_per_iteration


def parse_microbenchmarks(output: str) -> Samples:
    for case, host, ours, tcg in lines(r"(\w+) # # \S+ #$", output):
        for engine, ratio in ("host", "1"), ("ours", ours), ("QEMU TCG", tcg):
            yield case, engine, float(host) * float(ratio)


def parse_everyday(output: str) -> Samples:
    for engine, seconds in lines(r"empty run, (\S+): # s", output):
        yield "empty run", engine, float(seconds)
    engines = ["host", "ours", *EVERYDAY_PEERS.split()]
    for case, host, ratios in lines(r"(\w+) \| # \| (.+)", output):
        for engine, ratio in zip(engines, ["1", *ratios.split(" | ")], strict=True):
            if ratio != "-":
                yield case, engine, float(host) * float(ratio)


def parse_raft_log(output: str) -> Samples:
    pattern = r"(raft-\w+|openraft)[^,]*, # B, # at once, window # #"
    for engine, size, batch, window, time in lines(pattern, output):
        yield f"{size} bytes, batches of {batch}, {window} in flight", engine, float(time)


def parse_raft_node(output: str) -> Samples:
    for clients, engine, rate in lines(r"\| # \| (\S+) \| # \|", output):
        yield f"{clients} in flight", engine, 1e6 / float(rate)


def parse_csv(output: str) -> Samples:
    for case, engine, seconds, memory in lines(r"(\w+) (\S+) # # \S+$", output):
        yield case, engine, float(seconds)
        yield case, f"{engine} MB", float(memory)


def parse_spark(output: str) -> Samples:
    for case, engine, warm_seconds in lines(r"(\w+) (\w+(?: [a-z]+)?) [\d.]+ #", output):
        yield case, engine, float(warm_seconds)


def parse_streams(output: str) -> Samples:
    names = {"dataflow, each second": "ours", "the other, each second": "Flink"}
    for keys, engine, rate in lines(r"# keys, (.+?) [\d.]+ #", output):
        yield f"{int(keys):,} keys", names.get(engine, engine), 1e3 / float(rate)


def peer_suite(command: str, parse: Parser, *builds: str) -> Suite:
    build = "cargo build --release --manifest-path benches/peers/Cargo.toml -F programs"
    build += f" --bin {command.split()[0]}"
    return Suite([build, *builds], f"benches/peers/target/release/{command}", parse)


def raft_suite(command: str, parse: Parser) -> Suite:
    build = "cargo build --release --manifest-path benches/peers/raft/Cargo.toml"
    return Suite([build], f"benches/peers/raft/target/release/{command}", parse)


def bench_suite(feature: str, name: str, arguments: str, parse: Parser) -> Suite:
    bench = f"cargo bench -p benches --no-default-features -F {feature} --bench {name}"
    return Suite([f"{bench} --no-run"], f"{bench} -- {arguments}", parse)


def unicorn_suite(name: str) -> Suite:
    return Suite(
        [f"crates/x86-dbt-unicorn/install.sh {WORK}/unicorn"],
        f"{PYTHON} -B benches/peers/unicorn_library/compare_libraries.py {WORK}/unicorn {name}",
        columns("(.+): ours #, Unicorn #", "ours", "Unicorn"),
    )


EVERYDAY_PEERS = "private gvisor-shared gvisor"
WORK = "target/figures"
PYTHON = shlex.quote(sys.executable)
# The wheels of Spark and Flink contain their jars, and Spark's the Scala compiler.
SPARK_JARS = shlex.quote(f"{sysconfig.get_path('purelib')}/pyspark/jars")
FLINK_JARS = shlex.quote(f"{sysconfig.get_path('purelib')}/pyflink/lib")
JAVAC = f"javac --release 25 -proc:none -cp {FLINK_JARS}/'*' -d {WORK}"
BUILD_VMM = "cargo build --release -p soft-kvm -p softmetal"
BUILD_RDD = "cargo build --release -p benches --no-default-features -F rdd,rdd-tables"
# A bench's file name contains a hash.
RDD_BENCH = (
    f"""{BUILD_RDD} --bench rdd --message-format json | grep -oP '[^"]+/out/rdd-\\w+(?=")'"""
)
PEERS = "--release --manifest-path benches/peers/Cargo.toml --no-default-features"
WITHOUT_LTO = PEERS.replace("--release", "--profile without-lto")

SUITES = {
    "guest-paging": peer_suite(
        "walks_vs_unicorn",
        columns("(.+): ours #, Unicorn #, x86_64 #", "ours", "Unicorn", "x86_64"),
    ),
    "walks-without-lto": Suite(
        [f"cargo build {WITHOUT_LTO} --bin walks_vs_unicorn"],
        "benches/peers/target/without-lto/walks_vs_unicorn",
        columns("(.+): ours #, x86_64 #", "ours", "x86_64"),
    ),
    "inspection": peer_suite("inspection_vs_memflow", parse_inspection),
    "virtqueue": bench_suite("virtqueue", "virtqueue", "table", parse_virtqueue),
    "e1000": peer_suite("e1000_vs_qemu", columns("(.+): ours #, QEMU #", "ours", "QEMU")),
    "vtd": bench_suite(
        "iommu",
        "vtd",
        "'lookup/(ours|vm-memory)/' --output-format bencher --warm-up-time 1 --measurement-time 2",
        parse_vtd,
    ),
    "microbenchmarks": peer_suite("dbt_vs_tcg kernels", parse_microbenchmarks),
    "functions": peer_suite(
        "functions_vs_unicorn", columns(r"(\w+ \S+) # # \S+$", "ours", "Unicorn")
    ),
    "unicorn": unicorn_suite("loops"),
    "unicorn-operations": unicorn_suite("operations"),
    "qiling": unicorn_suite("qiling"),
    "raft-log": raft_suite("raft_in_memory", parse_raft_log),
    "raft-node": raft_suite(f"raft_durable --seconds 10 --dir {WORK}", parse_raft_node),
    "csv": Suite(
        [f"{BUILD_RDD} --bins --bench rdd"],
        f"{PYTHON} benches/peers/spark/tables.py target/release/rdd-tables",
        parse_csv,
    ),
    "tpch": Suite(
        ["cargo build --release -p benches --no-default-features -F rdd-tpch --bin rdd-tpch"],
        f"{PYTHON} -B benches/peers/tpch/run.py target/release/rdd-tpch",
        columns(r"(q\d+) # # #$", "duckdb", "rdd", "polars"),
    ),
    "tpch-plain": Suite(
        ["cargo build --release -p benches --no-default-features -F rdd-tpch --bin rdd-tpch"],
        f"{PYTHON} -B benches/peers/tpch/run.py --plain target/release/rdd-tpch",
        columns(r"(q\d+) # # #$", "duckdb", "rdd", "polars"),
    ),
    "jobs": Suite(
        ["cargo build --release -p benches --no-default-features -F rdd-jobs --bin rdd-jobs"],
        f"{PYTHON} -B benches/peers/table_jobs/run.py target/release/rdd-jobs",
        columns(
            r"([a-z-]+) # # # # # # # #$",
            *("duckdb", "duckdb MB", "polars", "polars MB"),
            *("own", "own MB", "standard", "standard MB"),
        ),
    ),
    "more-jobs": Suite(
        ["cargo build --release -p benches --no-default-features -F rdd-jobs --bin rdd-jobs"],
        f"{PYTHON} -B benches/peers/table_jobs/run.py --more target/release/rdd-jobs",
        columns(
            r"([a-z-]+) # # # # # #$",
            *("duckdb", "duckdb MB", "polars", "polars MB", "own", "own MB"),
        ),
    ),
    "spark": Suite(
        [
            f"{BUILD_RDD} --bins --bench rdd",
            (
                f"java -cp {SPARK_JARS}/'*' scala.tools.nsc.Main -usejavacp -d {WORK}"
                " benches/peers/spark/Jobs.scala"
            ),
        ],
        f'{PYTHON} benches/peers/spark/compare.py "$({RDD_BENCH} | tail -n 1)" {SPARK_JARS} {WORK}'
        " --rounds 1",
        parse_spark,
    ),
    "streams": peer_suite(
        "dataflow_vs_timely 100 java -Xms4g -Xmx4g -XX:+UseParallelGC"
        " --add-opens=java.base/java.util=ALL-UNNAMED"
        f" --add-opens=java.base/java.lang=ALL-UNNAMED -cp {WORK}:{FLINK_JARS}/'*' Count",
        parse_streams,
        f"{JAVAC} benches/peers/flink/Count.java",
    ),
    "nexmark": Suite(
        [
            "cargo build --release -p example-nexmark",
            f"{JAVAC} benches/peers/flink/Nexmark.java",
        ],
        f"{PYTHON} -B benches/peers/flink/nexmark.py target/release/nexmark {WORK} {FLINK_JARS}",
        columns(r"(q\d+) # # \S+$", "ours", "Flink"),
    ),
    "kafka": Suite(
        [f"cargo build {PEERS} -F kafka --bin dataflow_vs_kafka_streams"],
        ".ci/with-kafka benches/peers/target/release/dataflow_vs_kafka_streams",
        columns("(.+): ours #, Kafka Streams #", "ours", "Kafka Streams"),
    ),
    "boot": peer_suite(
        "dbt_vs_tcg boot", columns("(.+?) ours # s, TCG # s", "ours", "QEMU TCG"), BUILD_VMM
    ),
    "programs": peer_suite(
        "dbt_vs_tcg programs 3 gcc python gzip forks",
        columns(
            r"(\w+) # s # s, \S+ x # s,.* # s, \S+ x$", "host", "translated", "ours", "QEMU TCG"
        ),
        BUILD_VMM,
    ),
    "soft-kvm": Suite(
        [BUILD_VMM],
        f"{PYTHON} -B benches/peers/soft_kvm_vs_tcg.py 1",
        columns("(boot|boot and work|gcc -O2, wall time) # s # s", "ours", "QEMU TCG"),
    ),
    "everyday": Suite(
        [BUILD_VMM],
        f"{PYTHON} -B benches/peers/everyday/run.py --peers {EVERYDAY_PEERS} --rounds 3",
        parse_everyday,
    ),
}
