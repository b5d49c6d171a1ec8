"""Measures what a join, a write and a restart cost in groups of standalone peers.

The peers replicate over IPv4 and serve HTTP over IPv6, so the network namespace's IPv4 counters show only replication.
"""

import argparse
import os
import secrets
import socket
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster import Cluster, Node, wait_until

WRITES = 60
TIMED_WRITES = 21
KEYS = "/v1/databases/notes/keys"


def counter(file: str, name: str) -> int:
    lines = [line.split() for line in Path("/proc/net", file).read_text().splitlines()]
    return next(
        int(values[names.index(name)]) for names, values in zip(lines[::2], lines[1::2], strict=True) if name in names
    )


@dataclass
class Cost:
    """Totals of all peers."""

    octets: int
    dials: int
    cpu_ms: float


class Group:
    def __init__(self, cluster: Cluster, has_key: bool) -> None:
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.key = cluster.directory / "key" if has_key else None
        if self.key:
            self.key.touch(mode=0o600)
            self.key.write_text(secrets.token_hex(32))

    def totals(self) -> Cost:
        stats = [Path(f"/proc/{it.process.pid}/stat").read_text().split() for it in self.nodes if it.process]
        cpu_ms = 1000 * sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")
        return Cost(counter("netstat", "OutOctets"), counter("snmp", "ActiveOpens"), cpu_ms)

    def measure(self, work: Callable[[], object], rest: float) -> Cost:
        before = self.totals()
        work()
        time.sleep(rest)
        after = self.totals()
        return Cost(after.octets - before.octets, after.dials - before.dials, after.cpu_ms - before.cpu_ms)

    def join(self) -> None:
        node, first = self.cluster.add(), self.nodes[0]
        node.url = node.url.replace("127.0.0.1", "[::1]")
        node.flags = ["--data-dir", str(node.directory), "--p2p-listen", node.address, "--log", "error"]
        node.flags += ["--http-listen", node.url.removeprefix("http://")]
        if self.key:
            node.flags += ["--p2p-network-key-file", str(self.key)]
            node.flags += [] if node is first else ["--p2p-bootstrap", first.address]
        node.start(command="peer")
        if node is first:
            node.cli("db", "create", "notes")
            node.json("PUT", f"{KEYS}/first", data=bytes(100))
        else:
            node.cli("subscribe", "notes" if self.key else first.cli("share", "notes").strip())

    def write_in_turns(self) -> None:
        began = time.monotonic()
        for number in range(WRITES):
            self.nodes[number % len(self.nodes)].json("PUT", f"{KEYS}/{number}", data=secrets.token_bytes(100))
            time.sleep(max(0, began + number + 1 - time.monotonic()))

    def median_ms(self, work: Callable[[Node, Node], object]) -> float:
        times = []
        for number in range(TIMED_WRITES):
            began = time.monotonic()
            work(self.nodes[number % len(self.nodes)], self.nodes[(number + 1) % len(self.nodes)])
            times.append(1000 * (time.monotonic() - began))
            time.sleep(0.5)
        return statistics.median(times)

    def start_all(self) -> None:
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(partial(Node.start, command="peer"), self.nodes))

    def check_everywhere(self, key: str) -> None:
        wait_until(lambda: all(node.request("GET", f"{KEYS}/{key}").ok for node in self.nodes))


def put_and_read(writer: Node, reader: Node) -> None:
    dot = writer.json("PUT", f"{KEYS}/timed", data=bytes(100))["dot"]
    reader.request("GET", f"{KEYS}/timed", params={"at": dot}).raise_for_status()


def put_on_two(writer: Node, _reader: Node) -> None:
    writer.json("PUT", f"{KEYS}/timed", data=bytes(100), params={"durability": "require(2)"})


def report(group: Group, size: int) -> None:
    for _ in range(size - 1):
        group.join()
    time.sleep(45)
    print(f"last join, all peers: {group.measure(group.join, 20).octets / 1000:.0f} kB")
    idle = group.measure(lambda: None, 60)
    print(f"idle, per peer and minute: {idle.octets / size / 1000:.1f} kB, {idle.cpu_ms / size:.0f} ms of CPU")
    writes, count = group.measure(group.write_in_turns, 0), WRITES * size
    print(f"per write and peer: {writes.octets / count:.0f} bytes, {writes.cpu_ms / count:.1f} ms of CPU")
    late = group.measure(partial(group.check_everywhere, str(WRITES - 1)), 60)
    print(f"the same with the next minute: {(writes.octets + late.octets) / count:.0f} bytes")
    print(f"put until readable at another peer: {group.median_ms(put_and_read):.1f} ms")
    print(f"put with require(2): {group.median_ms(put_on_two):.1f} ms")
    group.cluster.close()
    start, pairs = group.measure(group.start_all, 30), size * (size - 1) / 2
    print(f"all start at once, per pair: {start.dials / pairs:.1f} dials, {start.octets / pairs / 1000:.1f} kB")
    group.nodes[0].json("PUT", f"{KEYS}/last", data=bytes(100))
    group.check_everywhere("last")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[4, 40])
    parser.add_argument("--groups", choices=["ticket", "key"], nargs="+", default=["ticket", "key"])
    options = parser.parse_args()
    assert socket.if_nameindex() == [(1, "lo")], "run `make bench-groups`, which creates a network namespace"
    os.environ["no_proxy"] = "*"
    for kind in options.groups:
        for size in options.peers:
            print(f"# A {kind} group of {size}")
            with TemporaryDirectory() as directory, closing(Cluster(Path(directory))) as cluster:
                report(Group(cluster, kind == "key"), size)


if __name__ == "__main__":
    main()
