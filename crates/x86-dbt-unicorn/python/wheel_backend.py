"""Builds the wheel for pip, as PEP 517 and PEP 427 specify. It needs only cargo."""

import base64
import hashlib
import json
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

CRATE = Path(__file__).resolve().parents[1]
NAME = "x86_dbt_unicorn"
TAG = "py3-none-linux_x86_64"


class UnsupportedOperation(Exception):
    """PEP 517 gives this name to the refusal of `build_sdist`."""


def build_sdist(sdist_directory: str, config_settings: object = None) -> str:
    raise UnsupportedOperation("the library needs the whole repository: build only the wheel")


def build_wheel(
    wheel_directory: str, config_settings: object = None, metadata_directory: object = None
) -> str:
    if shutil.which("cargo") is None:
        sys.exit("error: cargo is missing: install Rust, or install a wheel that is already built")
    package = cargo_package()
    stem = f"{NAME}-{package['version']}"
    information = f"{stem}.dist-info"
    files = {f"{NAME}/{it.name}": it.read_bytes() for it in (CRATE / "python" / NAME).glob("*.py")}
    files[f"{NAME}/libunicorn.so.2"] = build_library()
    for licence in CRATE.glob("LICENSE-*"):
        files[f"{information}/licenses/{licence.name}"] = licence.read_bytes()
    files[f"{information}/METADATA"] = lines(
        "Metadata-Version: 2.4",
        f"Name: {package['name']}",
        f"Version: {package['version']}",
        f"Summary: {package['description']}",
        f"License-Expression: {package['license']}",
        # Users of angr 9.2 have Python 3.10 or later.
        "Requires-Python: >=3.10",
        "Requires-Dist: unicorn>=2.0.1,<2.2",
    )
    files[f"{information}/WHEEL"] = lines(
        "Wheel-Version: 1.0", "Generator: wheel_backend", "Root-Is-Purelib: false", f"Tag: {TAG}"
    )
    records = [f"{path},sha256={digest(data)},{len(data)}" for path, data in files.items()]
    files[f"{information}/RECORD"] = lines(*records, f"{information}/RECORD,,")

    name = f"{stem}-{TAG}.whl"
    with zipfile.ZipFile(Path(wheel_directory, name), "w", zipfile.ZIP_DEFLATED) as wheel:
        for path, data in files.items():
            wheel.writestr(path, data)
    return name


def cargo_package() -> dict[str, str]:
    command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    packages = json.loads(subprocess.check_output(command, cwd=CRATE))["packages"]
    return next(it for it in packages if it["name"] == "x86-dbt-unicorn")


def build_library() -> bytes:
    with tempfile.TemporaryDirectory() as prefix:
        subprocess.check_call([CRATE / "install.sh", prefix], stdout=subprocess.DEVNULL)
        return Path(prefix, "lib/libunicorn.so.2").read_bytes()


def lines(*texts: str) -> bytes:
    return "".join(text + "\n" for text in texts).encode()


def digest(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
