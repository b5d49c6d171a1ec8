"""The pytest plugin, which pytest finds through the package's entry point."""

from collections.abc import Iterator
from tempfile import TemporaryDirectory

import pytest

from ._node import NodeClient, start


@pytest.fixture
def kvdb_client() -> Iterator[NodeClient]:
    """The client of a new, empty private node. The node and its data are removed after the test."""
    with TemporaryDirectory(prefix="kvdb-") as directory, start(directory) as client:
        yield client
