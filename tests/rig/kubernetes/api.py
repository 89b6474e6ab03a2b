"""The client of the API server, and what else all stand-ins share. Their files are in the current directory."""

from __future__ import annotations

import contextlib
import http.client
import json
import secrets
import ssl
import subprocess
import sys
import threading
import time

NODE_IP, DOMAIN = "10.243.0.1", "svc.cluster.local"
WATCHED = "pods", "services", "endpointslices", "secrets", "persistentvolumeclaims", "certificates", "issuers"
GROUPS = {
    "endpointslices": "apis/discovery.k8s.io/v1",
    "customresourcedefinitions": "apis/apiextensions.k8s.io/v1",
    "certificates": "apis/cert-manager.io/v1",
    "issuers": "apis/cert-manager.io/v1",
}


def run(*words, **options):
    return subprocess.run([*map(str, words)], check=True, text=True, capture_output=True, **options).stdout


def ip(*commands, prefix=()):
    run(*prefix, "ip", "-batch", "-", input="\n".join(commands))


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def key_of(thing):
    return thing["metadata"].get("namespace"), thing["metadata"]["name"]


class Api:
    """:ivar seen: objects by kind, and then by namespace and name. A change replaces the inner dictionary."""

    def __init__(self):
        self.token = secrets.token_hex()
        self.seen = {kind: {} for kind in WATCHED}
        self.changed = threading.Event()

    def ask(self, method, kind, namespace=None, rest="", body=None):
        link = http.client.HTTPSConnection(NODE_IP, 6443, context=ssl.create_default_context(cafile="node.crt"))
        scope = f"/namespaces/{namespace}" if namespace else ""
        path = f"/{GROUPS.get(kind, 'api/v1')}{scope}/{kind}{rest}"
        form = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": form}
        link.request(method, path, body and json.dumps(body), headers)
        answer = link.getresponse()
        if method != "GET" and answer.status >= 400 and answer.status not in (404, 409):
            print(f"{method} {path}: {answer.read()}", file=sys.stderr)
        return answer

    def create(self, kind, name, namespace=None, labels=None, **fields):
        self.ask("POST", kind, namespace, body={"metadata": {"name": name, "labels": labels}, **fields})

    def watch(self, kind):
        """Keep `seen` up to date, for ever."""
        while True:
            with contextlib.suppress(OSError, KeyError, ValueError, http.client.HTTPException):
                listed = json.load(self.ask("GET", kind))
                self.seen[kind] = {key_of(each): each for each in listed["items"]}
                events = self.ask("GET", kind, rest=f"?watch=1&resourceVersion={listed['metadata']['resourceVersion']}")
                for event in map(json.loads, events):
                    things = self.seen[kind] | {key_of(event["object"]): event["object"]}
                    if event["type"] == "DELETED":
                        del things[key_of(event["object"])]
                    self.seen[kind] = things
                    self.changed.set()
            time.sleep(1)
