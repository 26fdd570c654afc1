"""A WSGI service that takes orders, counts them and queues them for shipping.

    gunicorn --preload --workers 4 --threads 8 web_service:app
    curl -X PUT -d 'two books' localhost:8000/orders/17
    curl localhost:8000/orders

The caller chooses an order's ID, so it can safely repeat a request whose outcome is unknown.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from job_queue import JobQueue

import tinykv

BODY_BYTES_MAX = 64 << 10

# One client serves all threads. Each forked worker reconnects, and releases its locks at exit.
client = tinykv.Client(timeout=5)
shipments = JobQueue("shipments")


@tinykv.transactional(timeout=10)
def place_order(txn: tinykv.Transaction, key: str, items: bytes) -> str:
    if (earlier := txn.get(key)) is not None:
        return "200 OK" if earlier == items else "409 Conflict"

    txn.put(key, items)
    shipments.push(txn, key)
    txn.add("orders")
    return "201 Created"


def handle(request: dict[str, Any]) -> tuple[str, bytes]:
    method = request["REQUEST_METHOD"]
    path = request["PATH_INFO"]
    if (method, path) == ("GET", "/orders"):
        return "200 OK", b"%d\n" % int(client.get("orders") or 0)
    if not path.startswith("/orders/") or method not in ("GET", "PUT"):
        return "404 Not Found", b""

    if method == "GET":
        order = client.get(path)
        return ("404 Not Found", b"") if order is None else ("200 OK", order)

    length = request.get("CONTENT_LENGTH", "")
    if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
        return "400 Bad Request", b"the body needs a Content-Length of up to 64 KiB\n"
    items = request["wsgi.input"].read(int(length))
    if len(items) < int(length):
        return "400 Bad Request", b"the body is incomplete\n"
    return place_order(client, path, items), b""


def app(request: dict[str, Any], respond: Callable[..., object]) -> list[bytes]:
    try:
        status, body = handle(request)
    except (tinykv.ConflictError, tinykv.UnavailableError, tinykv.UndeterminedError) as error:
        logging.warning("request failed: %s", error)
        status, body = "503 Service Unavailable", b"repeat the request\n"

    respond(status, [("Content-Type", "application/octet-stream")])
    return [body]
