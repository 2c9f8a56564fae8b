"""Kills and restarts the servers of `quorate dev`. Needs CLUSTER=FILE, the path of its
cluster.json."""

import json
import os
import signal
import subprocess


def is_known():
    return "CLUSTER" in os.environ


def servers():
    with open(os.environ["CLUSTER"]) as file:
        return json.load(file)["nodes"]


def kill(server):
    """Kills the server with SIGKILL and returns a function that restarts it."""
    program = os.readlink("/proc/%d/exe" % server["pid"])
    os.kill(server["pid"], signal.SIGKILL)
    data = os.path.dirname(os.environ["CLUSTER"])
    command = [program, "dev", "restart", str(server["id"]), "--data", data]
    return lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
