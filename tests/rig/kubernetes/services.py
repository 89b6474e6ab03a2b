"""DNS and kube-proxy. Both follow the real EndpointSlices."""

from __future__ import annotations

import contextlib
import re
import socket
import struct
import time

from tests.rig.kubernetes.api import DOMAIN, NODE_IP, run

CACHE_S = 5
"""How long DNS keeps an answer, also a negative one."""
FOUND, NO_SUCH_NAME, TYPE_A = 0x8580, 0x8583, 1


class Services:
    def __init__(self, seen):
        self._seen, self._routed = seen, None

    def _endpoints(self, key):
        """Yield host name, address and ports of each pod to which a service leads."""
        for (namespace, _), part in self._seen["endpointslices"].items():
            if (namespace, part["metadata"]["labels"]["kubernetes.io/service-name"]) == key:
                ports = {port["name"]: port["port"] for port in part["ports"] or ()}
                for each in part["endpoints"] or ():
                    if each["conditions"]["ready"]:
                        yield each.get("hostname"), each["addresses"][0], ports

    def _addresses(self, name):
        match = re.fullmatch(rf"(?:([^.]+)\.)?([^.]+)\.([^.]+)\.{DOMAIN}", name)
        if not match or not (service := self._seen["services"].get(key := (match[3], match[2]))):
            return []
        if not match[1] and service["spec"]["clusterIP"] != "None":
            return [service["spec"]["clusterIP"]]
        return [address for host, address, _ in self._endpoints(key) if match[1] in (None, host)]

    def serve_names(self):
        server, cache = socket.socket(type=socket.SOCK_DGRAM), {}
        server.bind((NODE_IP, 53))
        while True:
            query, asker = server.recvfrom(512)
            at, labels = 12, []
            while size := query[at]:
                labels.append(query[at + 1 : at + 1 + size].decode().lower())
                at += 1 + size
            if (name := ".".join(labels)) not in cache or cache[name][0] <= time.monotonic():
                cache[name] = time.monotonic() + CACHE_S, self._addresses(name)
            found, record = cache[name][1], struct.pack("!3HIH", 0xC00C, TYPE_A, 1, CACHE_S, 4)
            records = [record + socket.inet_aton(address) for address in found if query[at + 2] == TYPE_A]
            head = query[:2] + struct.pack("!5H", FOUND if found else NO_SUCH_NAME, 1, len(records), 0, 0)
            with contextlib.suppress(OSError):
                server.sendto(head + query[12 : at + 5] + b"".join(records), asker)

    def _rules(self):
        for key, service in self._seen["services"].items():
            service_ip, endpoints = service["spec"]["clusterIP"], [*self._endpoints(key)]
            for port in service["spec"]["ports"] if service_ip != "None" else ():
                for number, (_, address, ports) in enumerate(endpoints, 1):
                    # The client's port chooses the pod.
                    yield (
                        f"add rule kube services ip daddr {service_ip} tcp dport {port['port']} "
                        f"tcp sport & 255 < {256 * number // len(endpoints)} dnat to {address}:{ports[port['name']]}"
                    )

    def reconcile(self):
        if (rules := [*self._rules()]) != self._routed:
            chain = "add chain kube services { type nat hook prerouting priority -100; }"
            run("nft", "-f", "-", input="\n".join(["add table kube", chain, "flush table kube", *rules, ""]))
            self._routed = rules
