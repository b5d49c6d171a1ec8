"""Schemathesis against a node's own /openapi.json. Needs Linux and root.

Generated requests ask the node to dial addresses and write backups. The node therefore runs as `nobody`, in a scratch
directory and a network namespace of its own.
"""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from cluster import ADMIN_TOKEN, BINARY, Cluster, program, run

NOBODY = 65534
CHECKS = [
    "no_unexpected_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "ndjson_conformance",
]


@pytest.mark.parametrize("flags", [[], ["--single"]], ids=["standalone", "fleet"])
def test_responses_match_the_openapi_document(cluster: Cluster, flags: list[str], tmp_path: Path) -> None:
    assert os.geteuid() == 0, "isolating the node needs root; deselect this test with -k 'not openapi'"
    os.chown(cluster.directory, NOBODY, NOBODY)
    binary = shutil.copy(BINARY, cluster.directory)
    isolated = ["unshare", "--net", "sh", "-c", f'{program("ip")} link set lo up && exec "$@"', "sh"]
    unprivileged = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    node = cluster.add(ADMIN_TOKEN)
    node.flags += flags
    node.start([*isolated, *unprivileged, binary])
    assert node.process

    inside = ["nsenter", "--net", f"--target={node.process.pid}"]
    report = run(
        *inside,
        *(Path(sys.executable).with_name("schemathesis"), "run", f"{node.url}/openapi.json"),
        f"--header=Authorization: Bearer {ADMIN_TOKEN}",
        f"--checks={','.join(CHECKS)}",
        f"--seed={os.environ.get('SEED', '1')}",
        f"--max-examples={os.environ.get('EXAMPLES', '10')}",
        "--phases=coverage,fuzzing",
        "--request-timeout=60",
        "--suppress-health-check=all",
        # The response to a watch never ends.
        "--exclude-operation-id=watch",
        "--exclude-operation-id=watch_databases",
        cwd=tmp_path,
        PYTHONPATH=str(Path(__file__).parent),
        SCHEMATHESIS_HOOKS="openapi_hooks",
        KVDB_SERVER=node.url,
        BACKUP_DIRECTORY=str(cluster.directory / "backup"),
    )
    print(report)
    metrics = run(*inside, "curl", "-fsS", "--oauth2-bearer", ADMIN_TOKEN, f"{node.url}/metrics")
    succeeded = set(re.findall(r'requests_total{route="(\w+)",status="20', metrics))
    print("never succeeded:", set(re.findall(r'route="(\w+)"', metrics)) - succeeded)
    assert {"batch", "delete", "list", "siblings", "backup", "create_database"} <= succeeded
