"""Traefik reads its routes from etcd keys. One client adds routes and waits for each. Another uses
the first route."""

import subprocess

import packages
from harness import Product
from world import http, until

VERSION = "3.7.1"


def start(world):
    program, port = (
        packages.conda(f"traefik-{VERSION}", f"traefik={VERSION}") / "traefik",
        world.port(),
    )
    backend = world.port()

    def request(number):
        return http(f"http://127.0.0.1:{port}/ping", headers={"Host": f"host-{number}"})

    def put(number):
        world.etcd_put(f"traefik/http/routers/route-{number}/service", "web")
        world.etcd_put(f"traefik/http/routers/route-{number}/rule", f"Host(`host-{number}`)")

    def add(number):
        put(number)
        until(lambda: request(number), 30, 0.02)

    def found(acknowledged):
        return {"add route": [number for number in acknowledged["add route"] if request(number)]}

    # Without a default certificate, Traefik generates a key after each change. That takes longer
    # than the change itself.
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout keyFile -out certFile"
    )
    subprocess.run(command.split(), cwd=world.directory, check=True, capture_output=True)
    for name in ("keyFile", "certFile"):
        world.etcd_put(f"traefik/tls/stores/default/defaultCertificate/{name}", name)
    # Traefik's own health page serves as the backend.
    world.etcd_put(
        "traefik/http/services/web/loadbalancer/servers/0/url", f"http://127.0.0.1:{backend}"
    )
    put(0)
    world.spawn(
        "traefik",
        program,
        "--providers.etcd.endpoints=" + ",".join(world.addresses("etcd")),
        "--providers.providersThrottleDuration=100ms",
        f"--entrypoints.web.address=127.0.0.1:{port}",
        "--entrypoints.web.asDefault",
        f"--entrypoints.backend.address=127.0.0.1:{backend}",
        "--ping.entrypoint=backend",
        "--global.checkNewVersion=false",
        "--log.level=INFO",
    )
    until(lambda: request(0))
    return Product(
        VERSION, {"add route": (add, 0.2), "request": (lambda _: request(0), 0.02)}, found
    )
