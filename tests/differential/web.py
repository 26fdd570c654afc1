"""Sends HTTP requests, and reduces their JSON to its shape."""

import http.client
import json
from typing import Any

from steps import Json


def fetch(address: str, method: str, path: str, body: Any = None) -> Json:
    connection = http.client.HTTPConnection(address, timeout=20)
    try:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        text = response.read()
    finally:
        connection.close()

    try:
        return {"status": str(response.status), "body": shape(json.loads(text))}
    except ValueError:
        return {"status": str(response.status), "body": "not JSON" if text.strip() else "empty"}


def shape(value: Any) -> Any:
    """Replaces values by their types, IDs as keys by `#`, and a list by the union of its items.

    Empty fields are omitted, because they reveal no type.
    """
    if isinstance(value, dict):
        filled = {name: item for name, item in value.items() if item not in (None, [], {})}
        return {"#" if name.isdigit() else name: shape(item) for name, item in filled.items()}
    if isinstance(value, list):
        items = [shape(item) for item in value]
        if items and all(isinstance(item, dict) for item in items):
            return [{name: kind for item in items for name, kind in item.items()}]
        return items[:1]
    if value is None:
        return "null"
    return {bool: "boolean", str: "string"}.get(type(value), "number")
