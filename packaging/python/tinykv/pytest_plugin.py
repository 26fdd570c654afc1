"""The pytest fixtures. pytest loads this module through the wheel's entry point."""

from __future__ import annotations

from typing import Any, Iterator

import pytest

from . import Client, Cluster


def pytest_configure(config: pytest.Config) -> None:
    """Registers the marker that configures the fixture."""
    config.addinivalue_line(
        "markers",
        "tinykv(stores=3, schedulers=1, zones=None, data=None, settings=None, timeout=30): "
        "the arguments of the cluster that the fixture tinykv_cluster starts",
    )


@pytest.fixture
def tinykv_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new in-memory cluster of three stores. `@pytest.mark.tinykv(...)` changes its arguments."""
    arguments: dict[str, Any] = {}
    # A marker on a test overrides the markers on its class and module, which come later.
    for marker in reversed(list(request.node.iter_markers("tinykv"))):
        if marker.args:
            raise pytest.UsageError("the marker tinykv takes keyword arguments, such as stores=5")
        arguments.update(marker.kwargs)
    if not arguments.get("zones"):
        arguments.setdefault("stores", 3)
    with Cluster(**arguments) as cluster:
        yield cluster


@pytest.fixture
def tinykv_client(tinykv_cluster: Cluster) -> Iterator[Client]:
    """A client of the test's `tinykv_cluster`."""
    with Client(tinykv_cluster.endpoints) as client:
        yield client
