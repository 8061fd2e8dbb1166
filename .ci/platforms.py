#!/usr/bin/env python3
"""Checks the platforms and the minimum Rust version that each crate's README states.

usage: platforms.py readmes|targets|versions...

`readmes` only compares the statements with the manifests, and builds nothing.
"""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

HOST = "x86_64-unknown-linux-gnu"
ARM_LINUX = "aarch64-unknown-linux-gnu"
MACOS = "aarch64-apple-darwin"
WINDOWS = "x86_64-pc-windows-msvc"
TARGETS = {
    "Linux, macOS and Windows": [ARM_LINUX, MACOS, WINDOWS],
    "Linux and macOS": [ARM_LINUX, MACOS],
    "Linux": [ARM_LINUX],
    "Linux on x86-64": [],
}
STATEMENT = re.compile(r"^Platforms: ([^.]+)\. Minimum Rust: (\d+\.\d+)", re.MULTILINE)


def statements() -> dict[str, tuple[str, str]]:
    """Each crate's platforms and minimum Rust version."""
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    found = {}
    for package in json.loads(metadata)["packages"]:
        readme = Path(package["manifest_path"]).relative_to(Path.cwd()).with_name("README.md")
        if not readme.is_relative_to("crates") or not readme.exists():
            continue
        match, version = STATEMENT.search(readme.read_text()), package["rust_version"]
        if not match or match[1] not in TARGETS or match[2] != version:
            line = f"Platforms: {'|'.join(TARGETS)}. Minimum Rust: {version}."
            sys.exit(f"{readme} does not agree with its manifest: it needs the line '{line}'")
        found[package["name"]] = (match[1], version)
    return found


def install_toolchain(version: str, target: str) -> None:
    install = ["rustup", "toolchain", "install", "--profile=minimal", "--no-self-update"]
    subprocess.check_call([*install, f"--target={target}", version])


def main() -> None:
    os.chdir(Path(__file__).resolve().parents[1])
    parts = set(sys.argv[1:])
    if not parts or not parts <= {"readmes", "targets", "versions"}:
        sys.exit(__doc__)
    builds = defaultdict(list)
    for name, (platforms, version) in statements().items():
        if "versions" in parts:
            builds[version, HOST].append(name)
        if "targets" in parts:
            for target in TARGETS[platforms]:
                builds[version, target].append(name)
    failed = []
    for (version, target), names in sorted(builds.items()):
        print(f"Rust {version}, {target}: {len(names)} crates", flush=True)
        command = ["cargo", "check", "--quiet", "--locked", "--keep-going", f"--target={target}"]
        command += ["--target-dir=target/platforms", *(f"--package={name}" for name in names)]
        # Skips the build script of ring, which would need a C compiler for the target.
        command.append(f"--config=target.{target}.ring_core_0_17_14_.rustc-link-lib=[]")
        install_toolchain(version, target)
        if subprocess.call(["rustup", "run", version, *command]):
            failed.append(f"Rust {version}, {target} fails: fix the crate, or correct its README")
    if failed:
        sys.exit("\n".join(failed))


if __name__ == "__main__":
    main()
