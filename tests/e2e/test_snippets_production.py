"""Runs the production walk-through on five hosts. Needs root."""

import os
import shlex
from pathlib import Path

import manual
from cluster import BINARY, ROOT, run
from conformance.packages import Packages

PAGE = "operations/production.md"
REFUSALS = """
status() { curl -s -o /dev/null -w '%{http_code} ' --cacert ca.pem "$@" || true; }
token="Authorization: Bearer $(cat shop.token)"
status https://kv2:7070/v1/databases/shop/keys/orders/1
status -H "$token" https://kv2:7070/v1/databases/default/keys/orders/1
status -H "$token" https://127.0.0.1:7070/healthz
"""


def on(host: str, commands: str, output: str = "/dev/null") -> str:
    return f"on {host} {shlex.quote(commands)} >{output}\n"


def test_application_on_another_host_calls_the_fleet_over_tls_with_a_token(packages: Packages, tmp_path: Path) -> None:
    *steps, application = manual.code(PAGE, "sh")
    script = [on(host, step) for step in steps for host in step.splitlines()[0].removeprefix("# On ").split(", ")]
    script += [
        on("app", application, "healthy"),
        on("app", REFUSALS, "refusals"),
        on("admin", "kvdb token create status --scope read >status.token; scp status.token kv1:"),
        on("kv1", "KVDB_TOKEN=$(cat status.token) kvdb status --server kv1:7070 --ca-cert ca.pem"),
        on("kv1", 'kill -9 "$(cat kvdb.pid)"'),
        on("app", application, "degraded"),
    ]
    (tmp_path / "script").write_text("".join(script))
    (tmp_path / "admin/dist").mkdir(parents=True)
    (tmp_path / "admin/dist/kvdb_test.deb").touch()
    # Without the caller's proxy settings.
    variables = [f"PATH={packages.python.parent}:/usr/bin:/usr/sbin:{os.environ['PATH']}", f"KVDB_BINARY={BINARY}"]
    try:
        run("env", "-i", *variables, ROOT / "tests/e2e/hosts.sh", tmp_path / "script", cwd=tmp_path)
    finally:
        for log in tmp_path.glob("*/kvdb.log"):
            print(log, log.read_text()[-3000:], sep="\n")
    (expected,) = manual.code(PAGE, "text")
    assert (tmp_path / "healthy").read_text() == expected
    assert (tmp_path / "degraded").read_text() == expected
    assert (tmp_path / "refusals").read_text().split() == ["401", "403", "000"]
