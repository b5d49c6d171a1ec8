"""Measures what edge replicas cost a fleet of three while they are idle, and when all return at once."""

import argparse
import os
import signal
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster import BINARY, Cluster, Node, wait_until

WRITES = 3
SECONDS = 10
# Real replicas do not share the members' CPU. Here, a hundred busy ones would leave each member a hundredth of it.
CORES = [str(core) for core in sorted(os.sched_getaffinity(0))]
ON_MEMBER_CORES = ["taskset", "-c", ",".join(CORES[::2])]
ON_REPLICA_CORES = ["taskset", "-c", ",".join(CORES[1::2])]


def pids(nodes: list[Node]) -> list[int]:
    return [node.process.pid for node in nodes if node.process]


def cpu_seconds(nodes: list[Node]) -> float:
    """The mean of the nodes."""
    stats = [Path(f"/proc/{pid}/stat").read_text().split() for pid in pids(nodes)]
    return statistics.mean(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def cpu_waits(nodes: list[Node]) -> dict[Path, float]:
    """How many seconds each thread has been runnable without a core."""
    waits = {}
    for pid in pids(nodes):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                waits[thread] = int((thread / "schedstat").read_text().split()[1]) / 1e9
    return waits


def idle(**groups: list[Node]) -> None:
    time.sleep(SECONDS)
    before = {name: cpu_seconds(nodes) for name, nodes in groups.items()}
    time.sleep(SECONDS)
    for name, nodes in groups.items():
        print(f"idle CPU of a {name}: {(cpu_seconds(nodes) - before[name]) / SECONDS:.1%}")


def put_during(member: Node, work: Callable[[], object]) -> None:
    """Times confirmed puts to a database that no replica has."""
    times, failed = [], 0
    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(work)
        while not running.done():
            began = time.monotonic()
            failed += not member.request("PUT", "/v1/databases/office/keys/k", data=b"v").ok
            times.append(1000 * (time.monotonic() - began))
            time.sleep(0.05)
        running.result()
    print(f"{len(times)} puts, {failed} failed: median {statistics.median(times):.0f} ms, longest {max(times):.0f} ms")


def come_back(members: list[Node], replicas: list[Node]) -> None:
    def has_all(node: Node) -> bool:
        return node.request("GET", "list").text.count('"key":') == WRITES * len(replicas)

    waits = cpu_waits(members)
    began, before = time.monotonic(), (cpu_seconds(members), cpu_seconds(replicas))
    print("the replicas return")
    for pid in pids(replicas):
        os.kill(pid, signal.SIGCONT)
    for name, nodes in ("members", members), ("replicas", replicas):
        for node in nodes:
            wait_until(partial(has_all, node))
        print(f"all {name} have all writes after {time.monotonic() - began:.1f} s")
    member, replica = cpu_seconds(members) - before[0], cpu_seconds(replicas) - before[1]
    print(f"CPU time of a member: {member:.1f} s, of a replica: {replica:.2f} s")
    waited = max(seconds - waits.get(thread, 0) for thread, seconds in cpu_waits(members).items())
    print(f"a member's thread waited up to {waited:.1f} s for a core")


def join(office: Node, shops: Cluster, number: int) -> None:
    token = office.cli("invite", "--replica", "default", "--writable", f"default:/{number}").strip()
    node = Node(shops.directory / str(number), None)
    shops.nodes.append(node)
    node.start([*ON_REPLICA_CORES, "env", f"KVDB_FLEET_JOIN={token}", BINARY])


def measure(members: list[Node], shops: Cluster, count: int) -> None:
    office, replicas = members[0], shops.nodes
    office.cli("db", "create", "office")
    idle(member=members)
    put_during(office, lambda: time.sleep(SECONDS))
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(partial(join, office, shops), range(count)))
    print(f"{count} replicas have joined")
    idle(member=members, replica=replicas)
    put_during(office, lambda: time.sleep(SECONDS))
    for member in members:
        member.kill()
    for replica in replicas:
        for sale in range(WRITES):
            replica.put(f"/{replica.directory.name}/{sale}", bytes(100))
    # Their pauses between dials run out while they are frozen, so that all dial at once.
    for pid in pids(replicas):
        os.kill(pid, signal.SIGSTOP)
    for member in members:
        member.start([*ON_MEMBER_CORES, BINARY])
    time.sleep(SECONDS)
    put_during(office, lambda: come_back(members, replicas))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, default=100, help="each needs about 100 MB of memory")
    args = parser.parse_args()
    if len(CORES) < 2 or args.replicas < 1:
        parser.error("needs two cores and at least one replica")
    with (
        TemporaryDirectory(prefix="kvdb-bench-") as disk,
        # Real replicas do not share the members' disk.
        TemporaryDirectory(prefix="kvdb-bench-", dir="/dev/shm") as memory,
        closing(Cluster(Path(disk))) as fleet,
        closing(Cluster(Path(memory))) as shops,
    ):
        measure(fleet.fleet(3, launcher=[*ON_MEMBER_CORES, BINARY]), shops, args.replicas)


if __name__ == "__main__":
    main()
