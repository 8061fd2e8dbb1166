"""Runs a Linux program in Qiling, in a root directory that has only its libraries."""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from qiling import Qiling
from qiling.const import QL_VERBOSE

with tempfile.TemporaryDirectory() as root:
    ldd = subprocess.run(["ldd", sys.argv[1]], capture_output=True, text=True, check=False)
    for library in re.findall(r"/\S+", ldd.stdout):
        Path(root + library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, root + library)
    qiling = Qiling([shutil.copy(sys.argv[1], root)], root, verbose=QL_VERBOSE.OFF)
    # Saving and restoring must change nothing, as a context or register by register.
    qiling.hook_address(
        lambda it: it.restore(it.save(mem=False, reg=False, cpu_context=True)),
        qiling.loader.elf_entry,
    )
    qiling.arch.regs.restore(qiling.arch.regs.save())
    qiling.run()
    sys.exit(qiling.os.exit_code)
