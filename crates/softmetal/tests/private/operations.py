"""`operations.py SEED COUNT DIRECTORY...` changes each tree at random, and prints it."""

import os
import random
import shutil
import stat
import sys
import zlib

NAMES = [b"a", b"b", b"c", b"d", b"#1", b".wh.a", b"-x y\n", b"\xff,:\\", b"n" * 255]
# Times below this were set explicitly, and are compared.
RECENT_NS = 10**18


def walk(top: bytes) -> list[tuple[bytes, bool]]:
    found = [(top, True)]
    for entry in sorted(os.scandir(top), key=lambda entry: entry.name):
        found += walk(entry.path) if entry.is_dir(follow_symlinks=False) else [(entry.path, False)]
    return found


def write(rng: random.Random, path: bytes, flags: int) -> None:
    file = os.open(path, os.O_RDWR | os.O_NOFOLLOW | flags, 0o644)
    try:
        data = rng.randbytes(rng.choice([0, 1, 100, 5000, 70_000]))
        os.pwrite(file, data, rng.choice([0, 0, 0, 50, 200_000]))
    finally:
        os.close(file)


def change(rng: random.Random) -> None:
    tree = walk(b".")
    directories = [path for path, is_directory in tree if is_directory]
    new = rng.choice(directories) + b"/" + rng.choice(NAMES)
    old, directory = rng.choice(tree)[0], rng.choice(directories)
    match rng.randrange(19):
        case 0 | 1 | 2:
            write(rng, new, os.O_CREAT | os.O_TRUNC)
        case 3 | 4:
            write(rng, old, 0)
        case 5 | 6 | 7:
            os.mkdir(new)
        case 8:
            os.rename(old, rng.choice([new, rng.choice(tree)[0]]))
        case 9:
            os.rename(directory, new)
        case 10 | 11:
            os.link(old, new, follow_symlinks=False)
        case 12:
            os.symlink(rng.choice(NAMES), new)
        case 13:
            os.unlink(old)
        case 14 if directory != b".":
            shutil.rmtree(directory)
            if rng.randrange(2):
                os.mkdir(directory)
        case 15:
            os.chmod(old, 0o700 | rng.randrange(0o100))
        case 16:
            os.utime(old, ns=(0, rng.randrange(RECENT_NS)), follow_symlinks=False)
        case 17:
            os.truncate(old, rng.randrange(1, 100_000))
        case 18:
            os.mkfifo(new)


def describe() -> None:
    first_names: dict[int, bytes] = {}
    for path, is_directory in walk(b"."):
        status = os.lstat(path)
        line: list[object] = [path, oct(status.st_mode), min(status.st_mtime_ns, RECENT_NS)]
        if not is_directory:
            line += [status.st_nlink, first_names.setdefault(status.st_ino, path)]
        if stat.S_ISLNK(status.st_mode):
            line.append(os.readlink(path))
        elif stat.S_ISREG(status.st_mode):
            with open(path, "rb") as file:
                line += [status.st_size, zlib.crc32(file.read())]
        print(str(line).replace("n" * 255, "N"))


def main() -> None:
    for top in [os.path.abspath(path) for path in sys.argv[3:]]:
        os.chdir(top)
        rng = random.Random(f"{sys.argv[1]} {os.path.basename(top)}")
        print("tree", os.path.basename(top))
        for number in range(int(sys.argv[2])):
            try:
                change(rng)
            except OSError as error:
                print("error", number, error.errno)
        describe()


main()
