"""CoreDNS answers from etcd keys, without a cache. One client adds names and resolves each. Another
resolves the first name."""

import json
import socket
import struct

import packages
from harness import Product
from world import until

VERSION = "1.8.4"


def start(world):
    program, port = (
        packages.conda(f"coredns-{VERSION}", f"coredns={VERSION}") / "coredns",
        world.port(),
    )
    endpoints = " ".join(f"http://{address}" for address in world.addresses("etcd"))
    corefile = f"example.test:{port} {{\nbind 127.0.0.1\nerrors\netcd {{\npath /skydns\nendpoint {endpoints}\n}}\n}}\n"
    world.spawn("coredns", program, "-conf", world.file("Corefile", corefile))

    def address(number):
        return bytes([10, 0, number // 256, number % 256])

    def resolve(number):
        name = b"".join(
            bytes([len(label)]) + label.encode()
            for label in (f"host-{number}", "example", "test", "")
        )
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(10)
            udp.connect(("127.0.0.1", port))
            udp.send(struct.pack("!6H", number, 0, 1, 0, 0, 0) + name + struct.pack("!2H", 1, 1))
            response = udp.recv(512)
        if not response.endswith(address(number)):
            raise RuntimeError(f"no address; response code {response[3] & 15}")
        return True

    def add(number):
        world.etcd_put(
            f"/skydns/test/example/host-{number}",
            json.dumps({"host": socket.inet_ntoa(address(number))}),
        )
        return resolve(number)

    def found(acknowledged):
        return {"add name": [number for number in acknowledged["add name"] if resolve(number)]}

    until(lambda: add(0))
    return Product(
        VERSION, {"add name": (add, 0.05), "resolve": (lambda _: resolve(0), 0.02)}, found
    )
