"""Measure what it costs to read a job from outside: the agent, the job, and a witness."""

import os
import resource
import statistics
import subprocess
import sys
import time

from collectors.agent.jobs.outside_view import READ_SECONDS, read_counters, take_stacks
from collectors.runtime.tcp_traffic import TcpTraffic
from collectors.runtime.types import FoundRank
from outrider.parsers.dumps.job_stacks import JobStacks
from outrider.signals import ActivityPayload, StackLocation

#: A rank with 200 sockets and four children. For each line, it prints the CPU time of its steps.
RANK = """
import os, socket, sys, time
for _ in range(4):
    if not os.fork():
        time.sleep(600)
server = socket.create_server(("127.0.0.1", 0))
held = [(socket.create_connection(server.getsockname()), server.accept()) for _ in range(100)]
print(flush=True)
for _ in sys.stdin:
    began = time.process_time()
    sum(range(10_000_000))
    print(time.process_time() - began, flush=True)
"""


def cpu_seconds(work, times):
    def used():
        return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    began = used()
    for _ in range(times):
        work()
    return (used() - began) / times


def main():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "start_new_session": True}
    job = [subprocess.Popen([sys.executable, "-c", RANK], bufsize=0, **pipes) for _ in range(8)]
    try:
        pids = [process.pid for process in job if process.stdout.readline()]
        ranks = [FoundRank("j", rank, pid, uid=os.getuid()) for rank, pid in enumerate(pids)]
        seconds = cpu_seconds(lambda: read_counters(pids, TcpTraffic()), 20)
        print(
            f"a reading of 8 ranks: {seconds * 1e3:.0f} ms, {seconds / READ_SECONDS:.2%} of a core"
        )
        print(f"their stacks: {cpu_seconds(lambda: take_stacks(ranks, {}), 3):.2f} CPU seconds")
        steps = {False: [], True: []}
        for is_read in (False, True) * 30:
            job[0].stdin.write(b"\n")
            if is_read:
                read_counters(pids, TcpTraffic())
            steps[is_read].append(1e3 * float(job[0].stdout.readline()))
        for is_read, found in steps.items():
            low, median, high = statistics.quantiles(found)
            how = "read" if is_read else "alone"
            print(f"a step, {how}: {median:.1f} ms ({low:.1f} to {high:.1f})")
    finally:
        for process in job:
            os.killpg(process.pid, 9)
    for size in (1_000, 10_000):
        places = (
            StackLocation(ranks=tuple(range(at, at + 8)), activity="collective", frames=("a",))
            for at in range(0, size, 8)
        )
        answers = {f"n{n}": ActivityPayload(places=(place,)) for n, place in enumerate(places)}
        seconds = cpu_seconds(lambda a=answers, n=size: JobStacks(a, n).lines(), 5)
        print(f"merging {size} ranks: {seconds * 1e3:.0f} ms")


if __name__ == "__main__":
    main()
