"""Prometheus finds its targets in Consul's catalog. One client registers instances and waits until
each is a target."""

import json

import packages
from harness import Product
from world import http, until

VERSION = "2.34.0"  # From conda-forge. Debian 12 builds its Prometheus without consul_sd_configs.


def start(world):
    program, port = (
        packages.conda(f"prometheus-{VERSION}", f"prometheus={VERSION}") / "prometheus",
        world.port(),
    )
    discovery = {"server": world.consul_address(), "services": ["web"], "refresh_interval": "1s"}
    labels = [{"source_labels": ["__meta_consul_service_id"], "target_label": "instance"}]
    job = {
        "job_name": "web",
        "scrape_interval": "5s",
        "consul_sd_configs": [discovery],
        "relabel_configs": labels,
    }
    configuration = world.file("prometheus.yml", json.dumps({"scrape_configs": [job]}))
    world.spawn(
        "prometheus",
        program,
        f"--config.file={configuration}",
        f"--web.listen-address=127.0.0.1:{port}",
    )

    def targets():
        active = json.loads(http(f"http://127.0.0.1:{port}/api/v1/targets"))["data"][
            "activeTargets"
        ]
        return {int(target["labels"]["instance"]) for target in active}

    def add(number):
        # Each instance is Prometheus itself, so that there is something to scrape.
        service = {"Service": "web", "ID": str(number), "Port": port}
        world.ask(
            "consul",
            "/v1/catalog/register",
            {"Node": "host", "Address": "127.0.0.1", "Service": service},
            "PUT",
        )
        until(lambda: number in targets(), 60, 0.1)

    def keep(_):
        if 0 not in targets():
            raise RuntimeError("the first target is gone")

    def notes():
        return {"failed_refreshes": world.count_in_logs("Error refreshing")}

    add(0)
    work = {"add target": (add, 0.1), "keep target": (keep, 0.1)}
    return Product(VERSION, work, lambda _: {"add target": targets()}, notes=notes)
