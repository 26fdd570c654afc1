"""The fixtures that run a test against both the blocking client and the asyncio client."""

import asyncio
import inspect

import pytest

import tinykv


class Awaiting:
    """Gives an object of the asyncio API the blocking API, so that both run the same tests."""

    def __init__(self, loop, target):
        self.loop = loop
        self.target = target

    def wrap(self, value):
        if inspect.isawaitable(value):
            value = self.loop.run_until_complete(value)
        is_async = any(hasattr(value, name) for name in ("batch_get", "__aenter__", "__anext__"))
        return Awaiting(self.loop, value) if is_async else value

    def __getattr__(self, name):
        value = getattr(self.target, name)
        return (
            (lambda *a, **kw: self.wrap(value(*a, **kw))) if callable(value) else self.wrap(value)
        )

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        return self.__aexit__(*error)

    def __iter__(self):
        while True:
            try:
                yield self.__anext__()
            except StopAsyncIteration:
                return


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request, tinykv_cluster):
    loop = asyncio.new_event_loop()
    if request.param == "blocking":
        yield lambda **options: tinykv.Client(tinykv_cluster.endpoints, **options)
    else:
        yield lambda **options: Awaiting(
            loop, tinykv.AsyncClient(tinykv_cluster.endpoints, **options)
        )
    loop.close()


@pytest.fixture
def client(connect):
    with connect() as client:
        yield client
