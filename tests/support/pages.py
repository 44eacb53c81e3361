"""The receiving end of a watch's updates."""

import json


def applied(page, update):
    """What a web page does with an event."""
    root = {"": page}
    for op in json.loads(update.to_json())["patch"]:
        *path, key = (s.replace("~1", "/").replace("~0", "~") for s in op["path"].split("/"))
        node = root
        for name in path:
            node = node[int(name) if isinstance(node, list) else name]
        if isinstance(node, list):
            key = len(node) if key == "-" else int(key)
        if op["op"] == "remove":
            del node[key]
        elif op["op"] == "text":
            node[key] += op["value"]
        elif op["op"] == "add" and isinstance(node, list):
            node.insert(key, op["value"])
        else:
            node[key] = op["value"]
    return root[""]
