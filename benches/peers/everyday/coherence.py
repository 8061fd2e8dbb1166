#!/usr/bin/env python3
"""Shows what each mode of a shared directory keeps coherent with the host.

It needs the same programs as run.py. The file is also the program that runs in the sandbox.
"""

import fcntl
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import IO

MODES = ["ours", "private", "gvisor-shared", "gvisor"]
LOCKS: list[Callable[[IO[str], int], object]] = [fcntl.flock, fcntl.lockf]
BEFORE = "mkdir dir; for name in grown replaced removed lock; do printf a > $name; done"
CHANGES = "printf b >> grown; : > new; printf b > next; mv next replaced; rm removed; : > dir/entry"
ROWS = 300


def changes_seen() -> int:
    return sum(
        [
            Path("grown").stat().st_size == 2,
            Path("new").exists(),
            Path("replaced").read_text() == "b",
            not Path("removed").exists(),
            os.listdir("dir") == ["entry"],
        ]
    )


def locks_respected() -> int:
    taken = 0
    for lock in LOCKS:
        with open("lock", "r+") as file, suppress(OSError):
            lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            taken += 1
    return len(LOCKS) - taken


def connect() -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect("db", timeout=60, isolation_level=None))


def insert_rows() -> int:
    """Returns the number of commits that succeeded. The pauses make the two sides overlap."""
    committed = 0
    with connect() as db:
        for _ in range(ROWS):
            with suppress(sqlite3.Error):
                db.execute("pragma synchronous=off").execute("insert into t values(randomblob(40))")
                committed += 1
            time.sleep(0.002)
    return committed


def inside() -> None:
    # The first look fills the sandbox's caches.
    print(changes_seen(), flush=True)
    input()
    print(json.dumps([changes_seen(), locks_respected()]), flush=True)
    print(insert_rows(), flush=True)


def probe(command: list[str]) -> list[int]:
    subprocess.run(["sh", "-ec", BEFORE], check=True)
    with connect() as db:
        db.execute("create table t(a)")
    with (
        open("lock", "r+") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run,
    ):
        assert run.stdin and run.stdout
        run.stdout.readline()
        for lock in LOCKS:
            lock(file, fcntl.LOCK_EX)
        subprocess.run(["sh", "-ec", CHANGES], check=True)
        print(file=run.stdin, flush=True)
        seen = json.loads(run.stdout.readline())
        committed = insert_rows() + int(run.stdout.readline())
    kept = 0
    with connect() as db, suppress(sqlite3.DatabaseError):
        kept = db.execute("select count(*) from t").fetchone()[0]
    return [*seen, committed, kept, run.returncode]


def main() -> None:
    # Only this file is copied into the sandbox's directory.
    from engines import ENGINES, Run, work_directory

    print("mode | changes seen, of 5 | locks respected, of 2 | rows committed | kept | exit code")
    for mode in MODES:
        with work_directory():
            shutil.copy(__file__, "probe.py")
            command = ENGINES[mode][1](Run("python3 probe.py inside", None, 0))
            print(mode, *probe(command), sep=" | ", flush=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["inside"]:
        inside()
    else:
        main()
