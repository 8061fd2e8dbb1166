"""Uses the current directory from the host and from two guests, which $RUN starts.

usage: sides.py CHECK [ARGUMENT...]

Each side is a process that executes the statements that it is sent, in this module's namespace.
"""

import ast
import ctypes
import errno
import fcntl
import mmap
import os
import random
import resource
import select
import shutil
import signal
import sqlite3
import stat
import struct
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

SCRIPT = os.path.abspath(__file__)


class Side:
    def __init__(self, prefix: list[str]) -> None:
        command = [*prefix, sys.executable, "-S", SCRIPT, "serve"]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)

    def start(self, code: str) -> None:
        print(repr(code), file=self.process.stdin, flush=True)

    def result(self) -> object:
        assert self.process.stdout
        return ast.literal_eval(self.process.stdout.readline())

    def call(self, code: str) -> object:
        self.start(code)
        return self.result()

    def expect(self, code: str, expected: object = None) -> None:
        equal(self.call(code), expected, code)

    def end(self, code: int = 0) -> None:
        self.process.communicate()
        equal(self.process.returncode, code)


def serve() -> None:
    """Replies with the value of the last statement, or with the name of its error."""
    scope = dict(globals())
    for line in sys.stdin:
        for file in scope.get("ballast", []):
            os.fsync(file)
        *first, last = ast.parse(ast.literal_eval(line)).body
        scope["value"] = None
        code = "value = " * isinstance(last, ast.Expr) + ast.unparse(last)
        try:
            exec("\n".join([*map(ast.unparse, first), code]), scope)  # noqa: S102
        except OSError as error:
            scope["value"] = errno.errorcode[error.errno or 0]
        print(repr(scope["value"]), flush=True)


def guest(*options: str) -> Side:
    return Side([*os.environ["RUN"].split(), "--warm", "--timeout=3000", *options, "--"])


@contextmanager
def three_sides(*options: str) -> Iterator[list[Side]]:
    first = guest(*options)
    # The second guest reuses the snapshot.
    first.expect("None")
    sides = [Side([]), first, guest(*options)]
    yield sides
    for side in sides:
        side.end()


def at_once(sides: list[Side], code: str) -> None:
    for side in sides:
        side.expect("None")
    for number, side in enumerate(sides):
        side.start(code.replace("SIDE", str(number)))
    equal([side.result() for side in sides], [None] * len(sides), code)


def equal(found: object, expected: object, context: object = "") -> None:
    assert found == expected, f"{found!r} instead of {expected!r}: {context}"


def sh(script: str) -> str:
    output = subprocess.check_output(["sh", "-ec", script], stdin=subprocess.DEVNULL, text=True)
    return " ".join(output.split())


def attributes(status: os.stat_result) -> tuple[int, int, int]:
    is_directory = stat.S_ISDIR(status.st_mode)
    return status.st_mode, status.st_nlink, 0 if is_directory else status.st_size


def digest(data: bytes) -> tuple[int, int]:
    return len(data), zlib.crc32(data)


def operation(rng: random.Random) -> str:
    def path() -> str:
        return repr("/".join(rng.choices("abc", k=rng.choice([1, 1, 1, 2]))))

    data = f"bytes([{rng.randrange(256)}]) * {rng.choice([1, 1, 100, 5000, 9000])}"
    file, offset = f"files[{rng.randrange(2)}]", rng.choice([0, 0, 1, 4090, 8192])
    lock = f"fcntl.LOCK_{rng.choice(['SH', 'EX', 'UN'])} | fcntl.LOCK_NB"
    return rng.choice(
        [
            f"Path({path()}).write_bytes({data})",
            f"open({path()}, 'ab', 0).write({data})",
            f"digest(Path({path()}).read_bytes())",
            f"attributes(os.lstat({path()}))",
            f"attributes(os.stat({path()}))",
            f"sorted(os.listdir({rng.choice([path(), ''])}))",
            f"os.mkdir({path()})",
            f"os.rmdir({path()})",
            f"os.unlink({path()})",
            f"os.rename({path()}, {path()})",
            f"os.link({path()}, {path()})",
            f"os.symlink({path()}, {path()})",
            f"os.chmod({path()}, {rng.choice([0o700, 0o755])})",
            f"os.truncate({path()}, {offset})",
            f"f = os.open({path()}, os.O_RDWR | os.O_CREAT, 0o644); os.close({file}); {file} = f",
            f"os.pwrite({file}, {data}, {offset})",
            f"os.pwrite({file}, {data}, {offset}); os.utime({file}, (1, 1))",
            f"digest(os.pread({file}, 6000, {offset}))",
            f"digest(os.pread({file}, 1, {offset}))",
            f"attributes(os.fstat({file}))",
            f"fcntl.flock({file}, {lock})",
            f"fcntl.lockf({file}, {lock.replace('UN | fcntl.LOCK_NB', 'UN')}, 4096, {offset})",
        ]
    )


def sequences(sides: list[Side], seeds: int) -> None:
    """Three host processes in another directory must get the same results."""
    judges = [Side([]) for _ in sides]
    for seed in range(seeds):
        for name, group in [("shared", sides), ("local", judges)]:
            directory = os.path.abspath(f"{name}{seed}")
            os.mkdir(directory)
            for side in group:
                side.expect(f"os.chdir({directory!r})")
                side.expect("files = [os.open(n, os.O_RDWR | os.O_CREAT, 0o644) for n in 'ab']")
        rng, history = random.Random(seed), []
        for _ in range(150):
            number, code = rng.randrange(3), operation(rng)
            history.append((number, code))
            equal(sides[number].call(code), judges[number].call(code), (seed, history))
    for side in sides:
        side.expect(f"os.chdir({os.getcwd()!r})")
    for judge in judges:
        judge.end()


def replaced_names(side: Side) -> None:
    sh("mkdir d; echo 1 > one; echo 2 > two; ln -s one link; cp /bin/false program")
    side.expect("sh('ls d; cat link; ./program || echo 0')", "1 0")
    sh("mv d d.old; mkdir d; ln -sf two link; cp /bin/true new; mv new program")
    side.expect("sh(': > d/o; ./program; cat link')", "2")
    equal(os.listdir("d"), ["o"])


def files_outside_the_share(side: Side) -> None:
    with tempfile.TemporaryDirectory(dir=os.environ["OUTSIDE_HOME"]) as outside:
        for top in [outside, ".."]:
            sh(f"cd {top}; echo old > rewritten; echo old > replaced")
            side.expect(f"sh('cd {top}; ! test -e created; cat re*')", "old old")
            sh(f"cd {top}; echo much-longer > rewritten; echo new > t; mv t replaced; : > created")
            script = f"cd {top}; cat rewritten created replaced"
            side.expect(f"sh({script!r})", "much-longer new")


def count(call: str, is_mapped: bool, rounds: int) -> None:
    lock = getattr(fcntl, call)
    with open("lock", "w") as guard, open("counter", "r+b", 0) as file:
        view = mmap.mmap(file.fileno(), 0) if is_mapped else None
        for _ in range(rounds):
            lock(guard, fcntl.LOCK_EX)
            if view:
                view[:] = b"%8d" % (int(view[:]) + 1)
            else:
                os.pwrite(file.fileno(), b"%8d" % (int(os.pread(file.fileno(), 8, 0)) + 1), 0)
            lock(guard, fcntl.LOCK_UN)
            # Gives the other sides a turn.
            sh("true")


def append(mark: int) -> None:
    with open("log", "ab", 0) as log:
        log.writelines(b"%d" % mark * 999 + b"\n" for _ in range(500))


def appends(sides: list[Side]) -> None:
    at_once(sides, "append(SIDE)")
    equal(sh("sort log | uniq -c | cut -c -9"), "500 0 500 1 500 2")


def locks_protect_data(sides: list[Side]) -> None:
    for call in ["flock", "lockf"]:
        for is_mapped in [False, True]:
            Path("counter").write_text(f"{0:8}")
            at_once(sides, f"count({call!r}, {is_mapped}, 20)")
            equal(int(Path("counter").read_text()), 60, (call, is_mapped))
    # In turns, so that each side has the page mapped when another changes it.
    for side in sides:
        side.expect("f = open('counter', 'r+b'); m = mmap.mmap(f.fileno(), 0)")
    for total, side in enumerate(sides * 3, 60):
        side.expect("fcntl.flock(f, fcntl.LOCK_EX); int(m[:])", total)
        side.expect(f"m[:] = b'{total + 1:8}'; fcntl.flock(f, fcntl.LOCK_UN)")
    at_once(sides, "m.close(); f.close()")


def locks_cover_pages_that_were_read(host: Side, side: Side) -> None:
    """The server cannot see these mappings, and the host's second store changes no mtime."""

    def locked(side: Side, code: str, expected: object = None) -> None:
        side.expect(f"fcntl.flock(f, fcntl.LOCK_EX); {code}", expected)
        side.expect("fcntl.flock(f, fcntl.LOCK_UN)")

    read = "os.pread(f.fileno(), 1, 0)"
    Path("stored").write_text("a")
    side.expect("f = open('stored', 'r+b')")
    locked(side, read, b"a")
    locked(side, f"{read}; m = mmap.mmap(f.fileno(), 0); m[:] = b'b'")
    equal(Path("stored").read_text(), "b")
    Path("loaded").write_text("a")
    host.expect("f = open('loaded', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:] = b'b'")
    side.expect("m.close(); f = open('loaded', 'rb')")
    locked(side, f"{read}; m = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ); m[:]", b"b")
    locked(host, "m[:] = b'c'")
    locked(side, "m[:]", b"c")
    at_once([host, side], "m.close(); f.close()")


def deadlock() -> list[bool]:
    """Two processes want each other's byte. Returns which got it."""

    def take(byte: int) -> bool:
        with file:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX, 1, byte)
            except OSError as error:
                return error.errno != errno.EDEADLK
        return True

    with open("lock", "w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)
        if (child := os.fork()) == 0:
            fcntl.lockf(file, fcntl.LOCK_EX, 1, 1)
            signal.raise_signal(signal.SIGSTOP)
            os._exit(take(0))
        os.waitpid(child, os.WUNTRACED)
        holder = fcntl.fcntl(file, fcntl.F_GETLK, struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0))
        equal(struct.unpack("hhqqi", holder), (fcntl.F_WRLCK, 0, 1, 1, child))
        os.kill(child, signal.SIGCONT)
        return sorted([take(1), os.waitpid(child, 0)[1] != 0])


def dirty_pages(side: Side) -> None:
    side.expect("f = open('data', 'w+b'); f.truncate(1 << 20); m = mmap.mmap(f.fileno(), 0)")
    side.expect("m[:5] = b'hello'; sh('tar cSf data.tar data')", "")
    side.expect("m[0] = 72; os.utime('data', (5, 5)); m.close(); os.fsync(f); f.close()")
    equal(sh("tar xOf data.tar | head -c 5; head -c 5 data; stat -c %Y data"), "helloHello5")
    side.expect("log = open('tail', 'ab', 0); log.write(b'ab'); f = open('tail', 'r+b')")
    side.expect("m = mmap.mmap(f.fileno(), 0); m[0] = 65; log.write(b'c'); m[1] = 66; m.flush()")
    side.expect("m.close(); f.close(); log.close(); sh('sync; cat tail')", "ABc")


def streams(side: Side) -> None:
    """Files that bypass the guest's cache agree with their mappings."""
    for name, mode in [("stream", "wb"), ("stream-journal", "w+b")]:
        side.expect(f"out = open({name!r}, {mode!r}, 0); out.write(bytes(1 << 20))", 1 << 20)
        side.expect(f"f = out if out.readable() else open({name!r}, 'r+b')")
        side.expect("m = mmap.mmap(f.fileno(), 0); m[0] = 65; os.pwrite(out.fileno(), b'b', 1)", 1)
        side.expect("m[2] = 67; m[:3], os.pread(f.fileno(), 3, 0)", (b"AbC", b"AbC"))
        side.expect(f"m.close(); f.close(); out.close(); sh('sync; head -c 3 {name}')", "AbC")
    side.expect("f = open('stream', 'rb', 0); kinds = mmap.MAP_SHARED, mmap.MAP_PRIVATE")
    side.expect("views = [mmap.mmap(f.fileno(), 0, kind, mmap.PROT_READ) for kind in kinds]")
    side.expect("out = open('stream', 'r+b'); m = mmap.mmap(out.fileno(), 0); m[1] = 66")
    side.expect("{f.read(3), *(view[:3] for view in views)}", {b"ABC"})
    side.expect("del views, m; out.close()")
    sh("printf host 1<> stream")
    side.expect("os.pread(f.fileno(), 4, 0), f.close()", (b"host", None))


def leased_names(side: Side) -> None:
    """A guest that keeps using a path never sees a directory that the host has moved away."""
    for top in (f"leased{number}" for number in range(10)):
        sh(f"mkdir -p {top}/d; : > {top}/d/file; : > {top}/wait")
        side.start(f"""
for n in range(1 << 30):
    waits, exists = os.path.exists('{top}/wait'), os.path.exists('{top}/d/file')
    if n == 20: print(exists, flush=True)
    if not waits: break
exists""")
        equal(side.result(), True)
        os.rename(f"{top}/d", f"{top}/moved")
        os.unlink(f"{top}/wait")
        equal(side.result(), False)


def references_outlive_names(side: Side) -> None:
    script = "echo old > a; echo new > b; : > m; mount --bind a m; mv b a; cat m; umount m"
    side.expect(f"sh({script!r})", "old")
    side.expect("path = os.open('a', os.O_PATH); os.unlink('a'); os.fstat(path).st_size", 4)


def hold_files(processes: int) -> None:
    files = [os.open(f"many/{processes}-{n}", os.O_RDWR | os.O_CREAT) for n in range(300)]
    os.unlink(f"many/{processes}-0")
    if processes > 1:
        if os.fork() == 0:
            for file in files:
                os.close(file)
            hold_files(processes - 1)
            os._exit(0)
        equal(os.wait()[1], 0)
    for file in files:
        os.write(file, b"x")
        os.close(file)


def roots_rights(first: Side, second: Side) -> None:
    script = """mkdir root; cd root
        echo a > f; chmod 444 f; echo b >> f; mkdir d; touch d/x; chmod 555 d; rm -r d
        install -m 4755 -o 5 f staged; ln -s f link; chown -h 6 link; mknod -m 666 null c 1 3
        echo secret > private; chmod 600 private
        mkdir lower upper work merged; touch lower/gone lower/moved
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work none merged
        rm merged/gone; mv merged/moved merged/kept; ls merged; umount merged; rm -r work"""
    first.expect(f"sh({script!r})", "kept")
    capability = struct.pack("5I", 0x2000000, 1 << 13, 0, 0, 0)
    entries = [(1, 6, -1), (2, 4, 7), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    acl = struct.pack("I", 2) + b"".join(struct.pack("HHi", *entry) for entry in entries)
    first.expect(f"os.setxattr('root/f', 'security.capability', {capability!r})")
    first.expect(f"os.setxattr('root/private', 'system.posix_acl_access', {acl!r})")
    second.expect("os.getxattr('root/f', 'security.capability')", capability)
    script = """cd root; stat -c '%A %u' staged link null; find upper -type c | sort; cat f
        as() { setpriv --reuid $1 --regid $1 --clear-groups cat private; }; as 7; ! as 8"""
    expected = "-rwsr-xr-x 5 lrwxrwxrwx 6 crw-rw-rw- 0 upper/gone upper/moved a b secret"
    second.expect(f"sh({script!r})", expected)
    second.expect("sh('echo >> root/f'); os.getxattr('root/f', 'security.capability')", "ENODATA")
    equal(sh("stat -c %A root/f root/staged root/null"), "-r--r--r-- -rwxr-xr-x -rw-------")
    # `cp -a` sets the mode through an ACL.
    first.expect("sh('cp -a root/null root/copy')", "")
    first.expect(f"os.setxattr('root/lower', 'system.posix_acl_default', {acl!r})")
    first.expect("sh('mknod root/lower/null c 1 3')", "")
    second.expect("sh('stat -c %A root/copy root/lower/null')", "crw-rw-rw- crw-r-----")


def unlocked_mappings_fail_the_run() -> None:
    side = guest()
    side.expect("f = open('data', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0] = 1")
    with open("data", "r+b", 0) as file:
        file.write(b"host")
    side.end(1)
    equal(sh("head -c 4 data"), "host")


def count_under_directory_lock(rounds: int) -> None:
    for _ in range(rounds):
        directory = os.open("d", os.O_RDONLY)
        fcntl.flock(directory, fcntl.LOCK_EX)
        Path("counter").write_text(str(int(Path("counter").read_text()) + 1))
        os.close(directory)


def directory_locks(sides: list[Side]) -> None:
    host, first, second = sides
    sh("mkdir d; echo 0 > counter")
    at_once(sides, "count_under_directory_lock(30)")
    equal(sh("cat counter"), "90")
    at_once(sides, "d = os.open('d', os.O_RDONLY)")
    take = "fcntl.flock(d, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    for holder, other in [(host, first), (first, second), (second, host)]:
        holder.expect(take)
        other.expect(take, "EAGAIN")
        other.expect("sh('timeout 0.5 flock d true || echo $?')", "124")
        holder.expect("fcntl.flock(d, fcntl.LOCK_SH)")
        other.expect("sh('flock -ns d true')", "")
        holder.expect("fcntl.flock(d, fcntl.LOCK_UN)")
    host.expect(take)
    replug = "for on in 0 1; do echo $on > /sys/devices/system/cpu/cpu1/online; done"
    second.expect(f"sh('{replug}; taskset 2 flock -n d true || echo $?')", "1")
    first.expect("sh('grep Seccomp: /proc/self/status')", "Seccomp: 0")
    host.expect("fcntl.flock(d, fcntl.LOCK_UN)")


def lock_with_tracer() -> None:
    if (child := os.fork()) == 0:
        ptrace_traceme = 0
        ctypes.CDLL(None).ptrace(ptrace_traceme, 0, 0, 0)
        fcntl.flock(os.open("d", os.O_RDONLY), fcntl.LOCK_EX)
        # The agent has the higher priority, and needs fewer requests.
        for _ in range(500):
            os.stat("d")
        os._exit(0)
    os.waitpid(child, 0)


def locks_cover_other_shares(sides: list[Side], other: str) -> None:
    """In turns, so that each side has the page mapped when another changes it."""
    Path(other, "counter").write_bytes(bytes(1))
    at_once(sides, f"f = open('{other}/counter', 'r+b'); f.read(); m = mmap.mmap(f.fileno(), 0)")
    at_once(sides, "guard = open('lock', 'w'); db = sqlite3.connect('db', isolation_level=None)")
    total = 0
    for lock, unlock in [
        ("fcntl.flock(guard, fcntl.LOCK_EX)", "fcntl.flock(guard, fcntl.LOCK_UN)"),
        ("fcntl.flock(d, fcntl.LOCK_EX)", "fcntl.flock(d, fcntl.LOCK_UN)"),
        ("db.execute('begin exclusive')", "db.execute('commit')"),
    ]:
        for side in sides * 2:
            side.expect(f"{lock}; old = m[0]; m[0] += 1; {unlock}; old", total)
            total += 1
    at_once(sides, "m.close(); f.close(); db.close()")


def observe(top: str) -> tuple[bool, str]:
    os.stat(top + "/link", follow_symlinks=False)
    assert not os.path.exists(top + "/new")
    os.mkdir("waiting")
    while os.path.exists("waiting"):
        pass
    return os.path.exists(top + "/new"), os.readlink(top + "/link")


def cached_names_keep_their_order(side: Side) -> None:
    for parent in ["..", "/usr/local"]:
        if not os.access(parent, os.W_OK):
            continue
        with tempfile.TemporaryDirectory(dir=parent) as top:
            os.symlink("old", top + "/link")
            side.start(f"observe({top!r})")
            sh("timeout 100 sh -c 'until [ -e waiting ]; do sleep 0.1; done'")
            sh(f"ln -sf new {top}/link; : > {top}/new; rmdir waiting")
            equal(side.result(), (True, "new"), parent)


def agent() -> None:
    other = os.environ["OUTSIDE_HOME"]
    sides = [Side([]), guest("--share", other), guest("--share", other, "--cpus=2")]
    host, first, second = sides
    directory_locks(sides)
    locks_cover_other_shares(sides, other)
    second.end()
    cached_names_keep_their_order(first)
    host.expect("fcntl.flock(d, fcntl.LOCK_EX)")
    first.expect("lock_with_tracer()")
    first.end(1)
    host.end()


def torn_append_fails_the_run() -> None:
    """Both sides append until a byte of the host lands inside one of the guest's writes."""
    side = guest()
    side.expect("f = open('torn', 'a+b', 0)")
    with open("torn", "ab", 0) as file:
        for _ in range(1000):
            side.start("for _ in range(20): f.write(b'g' * 4096)")
            while not select.select([side.process.stdout], [], [], 0)[0]:
                file.write(b" ")
            equal(side.result(), None)
            if any(len(written) % 4096 for written in Path("torn").read_bytes().split()):
                break
        else:
            raise AssertionError("no append was torn")
    side.end(1)


def coherence(seeds: str) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    with three_sides() as sides:
        host, first, second = sides
        replaced_names(first)
        files_outside_the_share(first)
        appends(sides)
        locks_protect_data(sides)
        locks_cover_pages_that_were_read(host, first)
        for side in host, first:
            side.expect("deadlock()", [False, True])
        dirty_pages(first)
        streams(first)
        leased_names(first)
        references_outlive_names(first)
        first.expect("os.mkdir('many'); hold_files(4); sh('cat many/* | wc -c')", "1196")
        roots_rights(first, second)
        sequences(sides, int(seeds))
    torn_append_fails_the_run()
    unlocked_mappings_fail_the_run()


def eviction() -> None:
    """Before each statement, the guests use more files than their servers can keep open."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (160, 160))
    with three_sides() as sides:
        host, first, _ = sides
        at_once(sides[1:], "ballast = [os.open(SCRIPT, os.O_RDONLY) for _ in range(90)]")
        locks_protect_data(sides)
        locks_cover_pages_that_were_read(host, first)
        dirty_pages(first)
        streams(first)
        references_outlive_names(first)
        sh("mkdir listed; cd listed; seq 2000 | xargs touch")
        first.expect("entries = os.scandir('listed'); os.unlink(next(entries))")
        sh("mv listed moved")
        first.expect("len(list(entries)), len(os.listdir('moved'))", (1999, 1999))


def wrong_listings(rounds: int) -> int:
    """Keeps 100 listings in progress."""
    wrong, expected = 0, sorted(map(str, range(1, 21)))
    for _ in range(rounds // 100):
        started = [(next(rest), rest) for rest in map(os.scandir, ["listed"] * 100)]
        for first, rest in started:
            names = [entry.name for entry in [first, *rest]]
            wrong += sorted(filter(str.isdigit, names)) != expected
    return wrong


def listings(rounds: str) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (160, 160))
    sh("mkdir listed; cd listed; seq 20 | xargs touch new0")
    side, number = guest(), 0
    side.start(f"wrong_listings({rounds})")
    while not select.select([side.process.stdout], [], [], 0.005)[0]:
        os.rename(f"listed/new{number}", f"listed/new{number + 1}")
        number += 1
    equal(side.result(), 0)
    side.end()


def submounts(rounds: str) -> None:
    """Needs a mount namespace of its own. Each round repeats tests of coherence in a submount."""
    sh("""for point in build/volume 'build/volume/in ner'; do
            mkdir -p "$point"; mount -t tmpfs none "$point"; echo data > "$point/kept"
        done; mkdir build/volume/ro late""")
    options = ["--share", "build/volume/ro:ro", "--cpus=2"]
    sides = [Side([]), guest(*options), guest(*options)]
    host, first, _ = sides
    script = """! rm -rf --one-file-system build 2> /dev/null; find build -xdev
        mountpoint build/volume/in*; cat build/volume/kept; ls -A build/volume"""
    first.expect(f"sh({script!r})", sh(script))
    first.expect("os.mkdir('build/volume/ro/new')", "EROFS")
    first.expect("'virtio-fs-submount' in Path('/proc/mounts').read_text()", False)
    sh("mount -t tmpfs none late")
    first.expect("os.listdir('late')", [])
    os.chdir("build/volume/in ner")
    at_once(sides, f"os.chdir({os.getcwd()!r})")
    directory_locks(sides)
    locks_cover_pages_that_were_read(host, first)
    for _ in range(int(rounds)):
        locks_protect_data(sides)
    sequences(sides, int(rounds))
    for side in sides:
        side.end()


def query(database: str, statement: str) -> list[object]:
    with closing(sqlite3.connect(database, timeout=600, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def insert(database: str, side: int) -> None:
    with closing(sqlite3.connect(database, timeout=600, isolation_level=None)) as connection:
        for _ in range(5):
            connection.execute("insert into t select count(*), ?, randomblob(900) from t", [side])


def create_database(mode: str) -> None:
    equal(query(mode, f"pragma journal_mode={mode}"), [(mode,)])
    query(mode, "create table t (n unique, side, padding)")


def check_database(mode: str, rounds: int) -> None:
    equal(query(mode, "pragma integrity_check"), [("ok",)])
    equal(query(mode, "select count(*) from t group by side"), [(5 * rounds,)] * 3, mode)


def commit(name: str) -> None:
    """Adds a file to the common branch. Only git's own locks are used."""
    sh(f"""export GIT_INDEX_FILE=$PWD/index-{name} GIT_DIR=repository
        blob=$(echo {name} | git hash-object -w --stdin)
        for attempt in $(seq 100); do
            old=$(git rev-parse HEAD); git read-tree $old
            git update-index --add --cacheinfo 100644,$blob,{name}
            new=$(git commit-tree -p $old -m {name} $(git write-tree))
            ! git update-ref HEAD $new $old 2> /dev/null || exec git pack-refs --all
        done; false""")


def build(side: int, number: int) -> None:
    """Each side changes its own program, in one package with one target directory."""
    source = f'fn main() {{ println!("{{}}", common::BASE + {number}); }}'
    Path(f"package/src/bin/side{side}.rs").write_text(source)
    # The kernel logs the address at which a compiler crashed.
    run = f"$CARGO run -q --offline --bin side{side} || {{ dmesg | tail >&2; false; }}"
    equal(sh(f"cd package; {run}"), str(1000 + number))


def tools(rounds: str, cargo: str) -> None:
    os.environ["RUSTC"] = shutil.which("rustc", path=os.path.dirname(cargo)) or "rustc"
    sh("""git init -q --bare repository; cd repository
        git config user.name n; git config user.email n@example.org
        git config core.packedRefsTimeout 600000
        git update-ref HEAD $(git commit-tree -m first $(git mktree))
        mkdir -p ../package/src/bin; cd ../package; echo 'pub const BASE: u32 = 1000;' > src/lib.rs
        printf '[package]\nname = "common"\nedition = "2021"\n[workspace]\n' > Cargo.toml""")
    for mode in ["delete", "wal"]:
        create_database(mode)
    with three_sides() as sides:
        for number in range(int(rounds)):
            at_once(sides, f"commit('SIDE-{number}')")
            at_once(sides, "insert('delete', SIDE)")
            at_once(sides, "insert('wal', SIDE)")
            at_once(sides, f"build(SIDE, {number})")
    for mode in ["delete", "wal"]:
        check_database(mode, int(rounds))
    counts = "git fsck --strict --no-dangling; git rev-list --count HEAD^; git ls-tree HEAD | wc -l"
    equal(sh(f"cd repository; {counts}").split(), [str(3 * int(rounds))] * 2)


def over_9p() -> None:
    create_database("delete")
    with three_sides("--share-protocol=9p") as sides:
        host, first, _ = sides
        replaced_names(first)
        appends(sides)
        at_once(sides, "insert('delete', SIDE)")
        for call in ["flock", "lockf"]:
            take = f"f = open('log', 'r+'); fcntl.{call}(f, fcntl.LOCK_EX | fcntl.LOCK_NB)"
            for holder, other in [(host, first), (first, host)]:
                holder.expect(take)
                other.expect(take, "EAGAIN")
                at_once([holder, other], "f.close()")
        first.expect("f = open('log', 'r+'); m = mmap.mmap(f.fileno(), 0)", "EINVAL")
    check_database("delete", 1)
    side = guest("--share-protocol=9p")
    sh("echo old > ../cached")
    side.expect("sh('cat ../cached')", "old")
    sh("echo newer > ../cached")
    side.call("sh('cat ../cached')")
    side.expect("f = open('late', 'wb', 0); fcntl.fcntl(f, fcntl.F_SETFL, os.O_APPEND)", 0)
    sh("echo host >> late")
    side.expect("f.write(b'guest'); sh('flock . true')", "")
    side.expect("f = open('new', 'ab', 0); f.write(b'a'); fcntl.fcntl(f, fcntl.F_SETFL, 0)", 0)
    side.expect("os.pwrite(f.fileno(), b'b', 0)", 1)
    side.end(1)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
