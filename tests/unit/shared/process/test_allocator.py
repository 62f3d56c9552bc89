"""Large messages reuse the memory of earlier ones."""

import subprocess
import sys

PROGRAM = """
import resource
from raftd.serving.process.allocator import keep_freed_memory
{prepare}
def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for size in (1_000_000, 5_000_000, 1_000_000):
    parts = [bytes(size) for _ in range(4)]
    before = faults()
    for _ in range(10):
        parts = None
        parts = [bytes(size) for _ in range(4)]
print(faults() - before)
"""


def test_freed_memory_is_used_again() -> None:
    def faults(prepare: str) -> int:
        program = PROGRAM.format(prepare=prepare)
        return int(subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout)

    assert faults("keep_freed_memory()") < 100 < faults("")
