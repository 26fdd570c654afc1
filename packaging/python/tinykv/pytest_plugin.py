"""The pytest fixtures. pytest loads this module through the wheel's entry point."""

from __future__ import annotations

from typing import Any, Iterator

import pytest

from . import Client, Cluster


def pytest_configure(config: pytest.Config) -> None:
    """Registers the marker that configures the fixture."""
    config.addinivalue_line(
        "markers",
        "tinykv(stores=3, schedulers=1, zones=None, data=None, settings=None, timeout=30, "
        "keyspace=None): the arguments of the cluster that the fixture tinykv_cluster starts",
    )


@pytest.fixture
def tinykv_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new in-memory cluster of three stores. `@pytest.mark.tinykv(...)` changes its arguments."""
    arguments = _marked_arguments(request)
    if not arguments.get("zones"):
        arguments.setdefault("stores", 3)
    keyspace = arguments.pop("keyspace", None)
    if keyspace is not None:
        arguments["settings"] = {"storage.api": "v2", **(arguments.get("settings") or {})}

    with Cluster(**arguments) as cluster:
        if keyspace is not None:
            with Client(cluster.endpoints) as client:
                client.create_keyspace(keyspace, exist_ok=True)
        yield cluster


@pytest.fixture
def tinykv_client(request: pytest.FixtureRequest, tinykv_cluster: Cluster) -> Iterator[Client]:
    """A client of the test's `tinykv_cluster`, in the marker's `keyspace` if it names one."""
    keyspace = _marked_arguments(request).get("keyspace")
    with Client(tinykv_cluster.endpoints, keyspace=keyspace) as client:
        yield client


def _marked_arguments(request: pytest.FixtureRequest) -> dict[str, Any]:
    arguments: dict[str, Any] = {}
    # A marker on a test overrides the markers on its class and module, which come later.
    for marker in reversed(list(request.node.iter_markers("tinykv"))):
        if marker.args:
            raise pytest.UsageError("the marker tinykv takes keyword arguments, such as stores=5")
        arguments.update(marker.kwargs)
    return arguments
