"""The warnings that every client library logs, in a program that has set up logging."""

import pytest

from cluster import Cluster
from conformance.driver import Driver, commands
from conformance.packages import Packages


def test_lock_in_a_shared_database_warns_once(
    cluster: Cluster, packages: Packages, capfd: pytest.CaptureFixture[str]
) -> None:
    private, shared = cluster.add(), cluster.add()
    for peer in private, shared:
        peer.start(command="peer")
    shared.cli("share", "default")
    for language, command in commands(packages).items():
        driver = Driver(language, command)
        try:
            for peer, warnings in (private, 0), (shared, 1):
                db = driver.call("connect", servers=[peer.url], retry_ms=0)
                for name in "ab":
                    assert db("try_lock", f"/{language}/{name}", ttl_ms=60_000)
                assert capfd.readouterr().err.count("excludes nobody on another peer") == warnings, language
        finally:
            driver.kill()
