"""Runs redis-benchmark against a fleet of three, and against a Redis primary with two replicas. See `make bench-redis`."""

import argparse
import csv
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster import Cluster, program, run, wait_until
from resp import Connection, redis_server

CLIENTS_PER_PROCESS = 16
KEYS = 10_000
VALUE_BYTES = 256
DURABLE = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
# The command, the pipeline's depth and the number of keys.
ROWS = [("SET", 1, KEYS), ("SET", 16, KEYS), ("GET", 1, KEYS), ("GET", 16, KEYS), ("INCR", 1, KEYS), ("INCR", 1, 1)]


def measure(ports: list[int], row: tuple[str, int, int], requests: int) -> tuple[float, float]:
    """Runs one process for each port. Returns the total rate, and the highest p99 latency in milliseconds."""
    command, depth, keys = row

    def one(port: int) -> float:
        flags = f"-h 127.0.0.1 -p {port} -t {command} -P {depth} -r {keys} -n {requests} -c {CLIENTS_PER_PROCESS}"
        output = run(program("redis-benchmark"), *flags.split(), "-d", str(VALUE_BYTES), "--csv")
        (result,) = csv.DictReader(line for line in output.splitlines() if line.startswith('"'))
        return float(result["p99_latency_ms"])

    began = time.monotonic()
    with ThreadPoolExecutor(len(ports)) as threads:
        latency = max(threads.map(one, ports))
    return len(ports) * requests / (time.monotonic() - began), latency


def fill(port: int) -> None:
    with closing(Connection(port)) as connection:
        commands = [[b"SET", b"key:%012d" % n, b"x" * VALUE_BYTES] for n in range(KEYS)]
        assert connection.pipeline(commands) == [(b"+", b"OK")] * KEYS


@contextmanager
def new_clusters() -> Iterator[list[list[int]]]:
    """Yields the ports to call, for kvdb and for Redis."""
    with (
        TemporaryDirectory(prefix="kvdb-bench-") as directory,
        closing(Cluster(Path(directory))) as cluster,
        redis_server(*DURABLE) as primary,
        redis_server(*DURABLE, "--replicaof", "127.0.0.1", str(primary)),
        redis_server(*DURABLE, "--replicaof", "127.0.0.1", str(primary)),
        closing(Connection(primary)) as connection,
    ):
        members = [node.redis_port for node in cluster.fleet(3)]
        wait_until(lambda: str(connection.call("INFO replication")).count("state=online") == 2)
        # Only the primary's reads observe every acknowledged write.
        yield [members, [primary] * 3]


def compare(systems: list[list[int]], row: tuple[str, int, int], seconds: float, rounds: int) -> str:
    for ports in systems:
        fill(ports[0])
    batch = CLIENTS_PER_PROCESS * row[1]
    rates = [measure(ports, row, 100 * batch)[0] for ports in systems]
    sizes = [batch * (1 + int(rate * seconds / 3 / batch)) for rate in rates]
    # The systems alternate, so that other load on the machine affects both.
    runs = [[measure(ports, row, size) for ports, size in zip(systems, sizes, strict=True)] for _ in range(rounds)]
    (ours, our_p99), (theirs, their_p99) = (
        map(statistics.median, zip(*results, strict=True)) for results in zip(*runs, strict=True)
    )
    cells = [
        *row,
        f"{ours:,.0f}",
        f"{theirs:,.0f}",
        f"{ours / theirs:.2f}",
        f"{our_p99:.1f} ms",
        f"{their_p99:.1f} ms",
    ]
    return "| " + " | ".join(map(str, cells)) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4, help="approximate length of each run")
    parser.add_argument("--rounds", type=int, default=3, help="runs of which the median is reported")
    args = parser.parse_args()
    lines = []
    for row in ROWS:
        with new_clusters() as systems:
            lines.append(compare(systems, row, args.seconds, args.rounds))
    # The nodes log to the same terminal, so the table comes last.
    print("| Command | Pipeline | Keys | kvdb, per second | Redis, per second | Ratio | kvdb p99 | Redis p99 |")
    print("| --- |" + " ---: |" * 7)
    print("\n".join(lines))


if __name__ == "__main__":
    main()
