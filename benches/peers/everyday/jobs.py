"""Fifteen everyday jobs, and generators for their inputs in the current directory."""

import random
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path


@dataclass(frozen=True)
class Job:
    """A shell script, which may write to the directory `x`."""

    script: str
    # A command that succeeds if the job's tools are installed.
    probe: str = "true"
    prepare: Callable[[], None] = lambda: None
    # "network" or "disk". These jobs run only on the host and in our guest.
    device: str | None = None


def put(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.DEVNULL)


@cache
def source_tree() -> None:
    rng = random.Random(1)
    words = [f"{rng.getrandbits(28):x}" for _ in range(900)]
    for n in range(5000):
        lines = (" ".join(rng.choices(words, k=7)) for _ in range(rng.randrange(10, 120)))
        put(f"tree/src/a{n % 20}/b{n // 20 % 12}/f{n}.txt", "\n".join(lines) + "\n")
    shell("""tar cf tree.tar -C tree src; cd tree; git init -qb one
        git config user.name a; git config user.email a@example.invalid
        git config gc.auto 0; git config core.checkStat minimal
        git add .; git commit -qm one
        git checkout -qb two; sed -i 1d src/a[12]/*/*; git commit -qam two
        git checkout -q one; git repack -adq --window=0""")


def repository() -> None:
    source_tree()
    # Git rereads files that changed in the same second as its index.
    shell("sleep 1; git -C tree status")


@cache
def configure_script() -> None:
    source = """AC_INIT([a],[1])
AC_CONFIG_HEADERS([config.h])
AC_PROG_CC
AC_CHECK_HEADERS([fcntl.h poll.h pthread.h sys/mman.h sys/socket.h absent.h])
AC_CHECK_FUNCS([mmap pipe2 accept4 strlcpy getrandom posix_spawn fdatasync absent])
AC_CHECK_SIZEOF([long])
AC_TYPE_SIZE_T
AC_OUTPUT
"""
    put("conf/configure.ac", source)
    shell("cd conf; autoconf; autoheader")


def python_tests() -> None:
    source = r"""import json, re, pytest
@pytest.mark.parametrize("n", range(30))
def test_round(n):
    value = {str(k): [k, #] for k in range(n * 5)}
    assert json.loads(json.dumps(value)) == value and re.match(r"\d+", str(n))
def test_file(tmp_path):
    (tmp_path / "a").write_text("b")
    assert (tmp_path / "a").read_text() == "b"
"""
    for n in range(25):
        put(f"tests/test_{n}.py", source.replace("#", str(n)))


def numbered(template: str, count: int) -> str:
    """`count` copies of `template`, each with its number in place of #."""
    return "".join(template.replace("#", str(n)) for n in range(count))


def typescript_modules() -> None:
    source = """export class C#<T extends {id: number}> { all = new Map<number, T>();
 add(t: T) { this.all.set(t.id, t);
 return [...this.all.values()].filter(x => x.id > #).map(x => x.id); } }
"""
    for n in range(30):
        put(f"ts/m{n}.ts", numbered(source, 8))


def java_classes() -> None:
    method = "long f#(List<String> l) { return l.stream().filter(s -> s.length() > #).count(); }\n"
    for n in range(20):
        put(f"java/C{n}.java", f"import java.util.*; class C{n} {{{numbered(method, 8)}}}")


def rust_crate() -> None:
    manifest = '[package]\nname = "a"\nversion = "0.1.0"\nedition = "2021"\n[workspace]\n'
    source = """#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct S@ { a: u32, b: String }
fn f@() { let mut v = vec![S@::default(); 3]; v.sort(); v.dedup(); println!("{v:?}"); }
"""
    items = "".join(source.replace("@", str(n)) for n in range(30))
    put("crate/Cargo.toml", manifest)
    put("crate/src/main.rs", items + "fn main() {" + numbered("f#();", 30) + "}")


def transactions() -> None:
    schema = "pragma synchronous=off; create table t(a integer primary key, b);\n"
    put("a.sql", schema + numbered("insert into t values(#, hex(randomblob(40)));\n", 5000))


@cache
def small_program() -> None:
    source = Path(__file__).with_name("small.c")
    subprocess.run(["cc", "-std=gnu23", "-O2", "-pthread", source, "-o", "small"], check=True)


COPY = "dd if=/dev/zero of={0} bs=64k count=8k conv=notrunc; dd if={0} of=/dev/null bs=64k"
JOBS = {
    "git": Job(
        "cd tree; git status -s; git checkout -q two; git checkout -q one; git grep -c abc | cksum",
        "git --version",
        repository,
    ),
    "tar": Job("mkdir x; tar xf tree.tar -C x; rm -r x", "git --version", source_tree),
    "configure": Job("cd conf; ./configure -q; cksum config.h", "autoconf -V", configure_script),
    "pandas": Job(
        "for i in 1 2; do python3 -c 'import numpy, pandas'; done", "python3 -c 'import pandas'"
    ),
    "pytest": Job(
        "cd tests; python3 -B -m pytest -q -p no:cacheprovider",
        "python3 -c 'import pytest'",
        python_tests,
    ),
    "tsc": Job(
        "cd ts; tsc --strict --target es2020 --lib es2020 --outDir ../x *.ts",
        "tsc -v",
        typescript_modules,
    ),
    "javac": Job("cd java; javac -d ../x *.java", "javac -version", java_classes),
    "cargo": Job("cd crate; cargo build -q --offline --target-dir ../x", "cargo -V", rust_crate),
    "sqlite": Job("mkdir x; sqlite3 x/db < a.sql", "sqlite3 -version", transactions),
    "touch": Job("./small touch 1024", "cc --version", small_program),
    "futex": Job("./small futex 200000", "cc --version", small_program),
    "file": Job("mkdir x; " + COPY.format("x/f")),
    "bulk": Job("./small serve $PORT $ADDRESS", "cc --version", small_program, "network"),
    "requests": Job("./small serve $PORT $ADDRESS", "cc --version", small_program, "network"),
    "disk": Job(COPY.format("$DISK"), device="disk"),
}
