"""consul-template renders a prefix of keys to a file. One client adds keys and waits until each is
in the file."""

import packages
from harness import Product
from world import until

VERSION = "0.41.1"


def start(world):
    program = packages.go("consul-template", "github.com/hashicorp/consul-template", VERSION)
    template = world.file("template", '{{ range ls "app" }}{{ .Value }}\n{{ end }}')
    world.spawn(
        "consul-template",
        program,
        f"-consul-addr={world.consul_address()}",
        f"-template={template}:rendered",
    )

    def rendered():
        return {int(line) for line in (world.directory / "rendered").read_text().split()}

    def add(number):
        world.ask("consul", f"/v1/kv/app/{number}", number, "PUT")
        until(lambda: number in rendered(), 60, 0.01)

    def notes():
        return {"retries": world.count_in_logs("retry attempt")}

    add(0)
    return Product(VERSION, {"add key": (add, 0.1)}, lambda _: {"add key": rendered()}, notes=notes)
