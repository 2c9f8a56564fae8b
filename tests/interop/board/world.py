"""A local cluster, and a Chromium instance that shows its dashboard."""

import contextlib
import http.client
import json
import os
import pathlib
import secrets
import signal
import subprocess
import time

from selenium import webdriver
from selenium.webdriver.common.by import By

# All nodes that these tests start accept this token.
TOKEN = os.environ["QUORATE_ADMIN_TOKEN"] = secrets.token_hex(16)
WIDTHS = {"wide": 1280, "middle": 800, "phone": 390}
DOCS = pathlib.Path(__file__).resolve().parents[3] / "docs"
# The screenshots that are kept in the repository, named as in `look`.
KEPT = {
    "busy-overview-wide-light",
    "busy-overview-phone-dark",
    "busy-znode-wide-light",
    "busy-latency-wide-light",
    "broken-overview-wide-light",
    "following-move-wide-light",
    "site-latency-wide-light",
    "site-index-middle-dark",
    "site-failover-phone-light",
    "site-state-open-phone-dark",
}


def within(seconds, what, check):
    """Polls `check` and returns its first truthy result."""
    end = time.monotonic() + seconds
    while True:
        with contextlib.suppress(Exception):
            if found := check():
                return found
        assert time.monotonic() < end, f"not within {seconds} s: {what}"
        time.sleep(0.1)


class Cluster:
    """Three nodes of `quorate dev`."""

    def __init__(self, program, data):
        self.data = pathlib.Path(data)
        self.program = program
        for offset in range(21000, 28000, 700):  # A port may be in use.
            command = [program, "dev", "--nodes", "3", "--data", data, "--port-offset", str(offset)]
            self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
            while self.process.poll() is None:
                if (self.data / "cluster.json").exists():
                    return
                time.sleep(0.1)
        raise SystemExit("no cluster starts here")

    def nodes(self):
        return json.loads((self.data / "cluster.json").read_text())["nodes"]

    def kill(self, id):
        node = next(node for node in self.nodes() if node["id"] == id)
        os.kill(node["pid"], signal.SIGKILL)
        return node

    def restart(self, id):
        """Restarts a node and waits until the cluster is healthy."""
        command = [self.program, "dev", "restart", str(id), "--data", str(self.data)]
        within(
            10,
            f"node {id} starts",
            lambda: (
                subprocess.run(
                    command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
                ).returncode
                == 0
            ),
        )
        within(
            60,
            "all is well",
            lambda: (
                json.loads(ask(self.nodes()[0]["admin"], "GET", "/cluster")[1])["findings"] == []
            ),
        )

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()


def ask(address, method, path, body=None, **headers):
    connection = http.client.HTTPConnection(address, timeout=10)
    connection.request(
        method,
        path,
        body,
        headers if path.startswith("/v") else {"Authorization": f"Bearer {TOKEN}", **headers},
    )
    answer = connection.getresponse()
    return answer.status, answer.read()


class Browser:
    """Collects failures and reports them all at the end."""

    def __init__(self, shots):
        options = webdriver.ChromeOptions()
        options.add_argument("--headless=new")
        options.add_argument("--hide-scrollbars")
        options.add_argument("--window-size=1280,900")
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")  # Chromium's sandbox does not run as root.
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        self.driver = webdriver.Chrome(options, webdriver.ChromeService("/usr/bin/chromedriver"))
        self.shots = shots
        self.wrong = []

    def text(self):
        return self.driver.find_element(By.TAG_NAME, "body").text

    def sees(self, *words, seconds=30):
        def all_there():  # Read the text once, because a live page changes between reads.
            text = self.text()
            return all(word in text for word in words)

        try:
            within(seconds, words, all_there)
        except AssertionError as why:
            self.wrong.append(f"{why}, in:\n{self.text()}")

    def press(self, text, where="main"):
        """Clicks a button, found by its text or its aria-label."""
        path = f"//{where}//button[normalize-space()='{text}' or @aria-label='{text}']"
        within(
            10,
            f"a button {text!r}",
            lambda: self.driver.find_element(By.XPATH, path).click() is None,
        )

    def complaints(self):
        """Returns the browser's errors, such as blocked scripts, except those caused by a killed
        node."""
        said = (entry["message"] for entry in self.driver.get_log("browser"))
        return [line for line in said if "net::ERR_" not in line and "503" not in line]

    def look(self, name, inspect=None):
        """Checks at every width that the current page does not overflow. `inspect` returns further
        faults of a view."""
        for width, pixels in WIDTHS.items():
            for scheme in (
                ("light", "dark") if inspect or self.shots or os.environ.get("SAVE") else ("light",)
            ):
                media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
                self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
                size = {"width": pixels, "height": 860, "deviceScaleFactor": 1, "mobile": False}
                self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
                time.sleep(0.1)  # Let the canvases redraw in the new color scheme.
                wide = self.driver.execute_script("return document.documentElement.scrollWidth")
                if wide > pixels:
                    self.wrong.append(f"{name} is {wide} wide in {pixels}")
                shot = f"{name}-{width}-{scheme}"
                if inspect:
                    self.wrong += [f"{shot}: {fault}" for fault in inspect(self.driver, scheme)]
                if self.shots:
                    self.driver.save_screenshot(f"{self.shots}/{shot}.png")
                if os.environ.get("SAVE") and shot in KEPT:
                    DOCS.mkdir(exist_ok=True)
                    self.driver.save_screenshot(f"{DOCS}/{shot}.png")
        self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
        self.wrong += [f"{name}: {line}" for line in self.complaints()]
