#!/usr/bin/python3
"""Calls the host from a sandbox, and restores a snapshot of it."""

import sys

sys.path.append("/opt/hyperlight")
from hyperlight_sandbox import Sandbox


def successor(number: int) -> int:
    return number + 1


sandbox = Sandbox(backend="wasm", module="python_guest.path")
sandbox.register_tool("successor", successor)
sandbox.run("import sys; sys.value = 7")
snapshot = sandbox.snapshot()
sandbox.run("import sys; sys.value = call_tool('successor', number=sys.value)")
print(sandbox.run("import sys; print('changed', sys.value)"))
sandbox.restore(snapshot)
print(sandbox.run("import sys; print('restored', sys.value)"))
