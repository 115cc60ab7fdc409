"""What the rules and the council spend when all nodes of a large job report one thing at once.

    python bench/storms.py [--nodes 1250]

Each storm is played to one witness, without sockets and ledger, at this size and at a tenth of it.
The times include making the signals, and the heartbeats of the storm and the 40 s after it.
"""

import argparse
import time

from testbed.large_job.storms import STORMS, StormSite


def measure(name: str, nodes: int) -> tuple[float, StormSite]:
    site = StormSite(nodes)
    began = time.process_time()
    site.play(STORMS[name])
    site.wait(40)
    return time.process_time() - began, site


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1250, help="at least 20")
    nodes = parser.parse_args().nodes
    if nodes < 20:
        parser.error("--nodes must be at least 20")
    print(f"{'CPU seconds with nodes:':<32}{nodes // 10:>6}{nodes:>7}  open incidents")
    for name in STORMS:
        small, _ = measure(name, nodes // 10)
        large, site = measure(name, nodes)
        faults = ", ".join(sorted(site.faults))
        print(f"{name:<32}{small:>6.2f}{large:>7.2f}{site.open_incidents:>6}  {faults}", flush=True)


if __name__ == "__main__":
    main()
