"""Runs a script or a module after this package has selected x86-dbt."""

import runpy
import sys
from pathlib import Path
from types import ModuleType

USAGE = "usage: python -m x86_dbt_unicorn (SCRIPT | -m MODULE) [ARGUMENT...]"


def run_script(script: Path) -> None:
    """Unlike runpy, this leaves the script as `__main__`, where threads and pickle look for it."""
    if script.is_dir():
        runpy.run_path(str(script), run_name="__main__")
        return
    # As with `python SCRIPT`, modules are found beside the script.
    sys.path[0] = str(script.resolve().parent)
    module = ModuleType("__main__")
    module.__file__ = str(script.absolute())
    sys.modules["__main__"] = module
    exec(compile(script.read_bytes(), module.__file__, "exec"), vars(module))  # noqa: S102


def main() -> None:
    arguments = sys.argv[1:]
    if len(arguments) > 1 and arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    elif arguments and not arguments[0].startswith("-"):
        sys.argv = arguments
        run_script(Path(arguments[0]))
    else:
        print(USAGE, file=sys.stderr)
        sys.exit(2)


main()
