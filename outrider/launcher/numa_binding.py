"""Find the CPUs of each local rank for `--numa-binding`, by torchrun's own rules.

torch is asked in a process of its own, so that the launcher neither loads it nor opens a GPU.
Source: torch/numa/binding.py.
"""

import json
import subprocess
import sys
from typing import Final

from outrider.base.errors import InputError
from outrider.launcher.rank_start import INTERPRETER

MODES: Final = ("node", "socket", "exclusive", "core-complex")
#: The driver of a broken GPU may never answer, seconds.
ANSWER_SECONDS: Final = 600.0


def cpus_of_ranks(mode: str, ranks: int) -> list[list[int]]:
    """Return the CPUs of each local rank. Raises InputError if torch finds none."""
    words = [*INTERPRETER, __name__, mode, str(ranks)]
    try:
        output = subprocess.check_output(words, stderr=subprocess.PIPE, timeout=ANSWER_SECONDS)
    except (subprocess.TimeoutExpired, subprocess.CalledProcessError) as error:
        reason = (error.stderr or b"no answer").decode(errors="replace").strip().rpartition("\n")[2]
        raise InputError(
            f"torch finds no CPUs for the GPUs ({reason})", key="--numa-binding"
        ) from None
    return list(json.loads(output.splitlines()[-1]))


def main() -> None:
    """Print the CPUs for the mode and the number of ranks in the arguments."""
    from torch.numa import binding

    options = binding.NumaOptions(affinity_mode=binding.AffinityMode(sys.argv[1]))
    cpus = [
        sorted(binding._get_logical_cpus_to_bind_to(gpu_index=index, numa_options=options))
        for index in range(int(sys.argv[2]))
    ]
    if not all(cpus):
        sys.exit(f"this job may use none of those of GPU {cpus.index([])}")
    print(json.dumps(cpus))


if __name__ == "__main__":
    main()
