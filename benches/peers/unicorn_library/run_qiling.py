"""Runs a static Linux program in Qiling, and prints the CPU seconds of the run or the process."""

import sys
import time
from pathlib import Path

from qiling import Qiling  # type: ignore

program, scope = sys.argv[1:]
qiling = Qiling([program], str(Path(program).parent), console=False)
start = time.process_time() if scope == "emulation" else 0
qiling.run()
print(time.process_time() - start)
