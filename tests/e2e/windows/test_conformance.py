"""The conformance suite, with the Windows builds of all drivers, against Windows nodes."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

import test_conformance as suite
from cluster import ROOT
from conformance import faults
from conformance.driver import Driver
from conformance.faults import Fleet
from conformance.packages import Packages
from test_conformance import User, cancellers, fleet, user, users  # noqa: F401
from windows.wine import LINUX, PYTHON, RUST_DRIVER

LEFT_OUT = {
    # `kvdb lock` refuses to run.
    "test_cli_lock_waits_through_an_outage",
    "test_cli_lock_repeats_a_failed_release",
    "test_cli_lock_outlasts_a_first_server_that_hangs",
    # Windows has no FIFOs.
    "test_pipe_is_sent_only_once",
}
assert vars(suite).keys() >= LEFT_OUT
globals().update(
    {name: case for name, case in vars(suite).items() if name.startswith("test_") and name not in LEFT_OUT}
)


def test_overload_is_reported_waited_out_or_avoided(users: list[User], fleet: Fleet) -> None:  # noqa: F811
    """The overloaded member runs on Linux. Windows has no file limit to lower, and Wine stalls under thousands of sockets."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(faults, "LAUNCHER", [*faults.LAUNCHER[:-1], str(LINUX)])
        suite.test_overload_is_reported_waited_out_or_avoided(users, fleet)
    with fleet.fault("kill", fleet.nodes[0]):
        pass


def test_burst_of_concurrent_calls_is_written_completely(
    user: User,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A small burst, since Wine's server spins on each socket with unread data, and then starves every Windows process."""
    monkeypatch.setattr(suite, "BURST_CALLS", 16)
    suite.test_burst_of_concurrent_calls_is_written_completely([user])


@suite.with_leases
def test_fencing_number_can_be_counted_outside_the_prefix_of_its_lock(
    user: User,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`kvdb lock` runs on Linux."""
    monkeypatch.setattr(suite, "BINARY", LINUX)
    suite.test_fencing_number_can_be_counted_outside_the_prefix_of_its_lock(user)


@pytest.fixture(scope="module")
def drivers(packages: Packages) -> Iterator[list[Driver]]:
    sources = ROOT / "tests/e2e/conformance"
    go = packages.build_go("driver.exe", (sources / "go/main.go").read_text(), "windows")
    commands: dict[str, Sequence[str | Path]] = {
        "python": [*PYTHON, sources / "python_driver.py", "Client"],
        "asyncio": [*PYTHON, sources / "python_driver.py", "AsyncClient"],
        "go": ["wine", go],
        "rust": ["wine", RUST_DRIVER, "blocking"],
        "tokio": ["wine", RUST_DRIVER, "async"],
    }
    drivers = [Driver(language, command) for language, command in commands.items()]
    yield drivers
    for driver in drivers:
        driver.kill()
