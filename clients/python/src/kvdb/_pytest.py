"""The pytest plugin, which pytest finds through the package's entry point."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from ._cluster import Cluster
from ._node import NodeClient, start


@pytest.fixture
def kvdb_client() -> Iterator[NodeClient]:
    """The client of a new, empty private node. The node and its data are removed after the test."""
    with TemporaryDirectory(prefix="kvdb-") as directory, start(directory) as client:
        yield client


@pytest.fixture
def kvdb_cluster() -> Iterator[Callable[..., Cluster]]:
    """A function that takes the arguments of `kvdb.Cluster`. Its clusters and their data are removed after the test."""
    with ExitStack() as clusters:

        def start_cluster(**options: Any) -> Cluster:
            return clusters.enter_context(Cluster(**options))

        yield start_cluster
