"""What `scripts/bench memory` and `move` share besides their servers."""

import argparse
import mmap
import os
import re
import shutil
import subprocess
import sys
import threading
import time

from state_systems import PATIENCE_SECS


def list_of(known):
    def parse(text):
        if not set(text.split(",")) <= set(known):
            raise argparse.ArgumentTypeError(f"choose from {','.join(known)}")
        return text.split(",")

    return parse


def say(text):
    print(time.strftime("%H:%M:%S", time.gmtime()), text, file=sys.stderr, flush=True)


def output(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def has_priority():
    return bool(shutil.which("chrt")) and subprocess.run(["chrt", "-f", "2", "true"]).returncode == 0


def without_paths(error):
    return re.sub(r"(?<![\w/])/[\w./-]+", "PATH", str(error))


class DiskCanary(threading.Thread):
    """Reads one page of a file of its own fifty times a second. Notes each read that takes over 50 ms, in milliseconds.

    If such a read takes as long as a pause of the server, the disk has stood still for all of its users.
    """

    def __init__(self, path, warmup, secs):
        super().__init__(daemon=True)
        self.path, self.warmup, self.end, self.stalls = path, warmup, time.monotonic() + warmup + secs, []
        self.start()

    def run(self):
        page = mmap.mmap(-1, 4096)  # O_DIRECT needs aligned memory.
        with open(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_DIRECT), "r+b", buffering=0) as file:
            file.write(page)
            time.sleep(self.warmup)
            while (began := time.monotonic()) < self.end:
                os.preadv(file.fileno(), [page], 0)
                if (took := time.monotonic() - began) > 0.05:
                    self.stalls.append(round(took * 1000))
                time.sleep(0.02)

    def result(self):
        self.join(max(0, self.end - time.monotonic()) + PATIENCE_SECS)
        return sorted(self.stalls)

    def stop(self):
        self.end = 0
        return self.result()
