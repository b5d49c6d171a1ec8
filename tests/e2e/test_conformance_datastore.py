"""The go-datastore adapter, under that library's own suite."""

import os
import subprocess

from cluster import ROOT, Cluster, program

SUITE = "/github.com/ipfs/go-datastore/test.Subtest"
# Even at the least size that it recommends, the whole suite makes over 100,000 calls in sequence for each database.
WHOLE = ["-keys=20", "-timeout=1h"]
# The remaining combinations cover filters too.
QUICK = ["-keys=5", f"-skip={SUITE}Filter|{SUITE}Combinations/^[05]$|{SUITE}Combinations/1/FROM"]


def test_adapter_passes_the_suite_of_go_datastore(cluster: Cluster) -> None:
    servers = ",".join(node.url for node in cluster.fleet(3))
    size = WHOLE if os.environ.get("KVDB_TEST_FULL") else QUICK
    command = [program("go"), "test", "-count=1", "-vet=off", *size, f"-servers={servers}"]
    subprocess.run(command, cwd=ROOT / "clients/go-datastore", check=True)
