"""Tests the dashboard on an empty cluster, a busy one, and one whose leader dies while its page is
open. Each page is checked at three widths, in light and dark mode. It must not overflow sideways or
cause browser errors."""

import base64
import contextlib
import json
import os
import pathlib
import signal
import sys
import tempfile
import threading
import time

from kazoo.client import KazooClient
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

import changes
import moves
from world import TOKEN, Browser, Cluster, ask

# A znode name and value that run as a script unless the page escapes them.
EVIL = "<img src=x onerror=document.title='owned'>"
CHILDREN = 1000


def fill(node):
    """Writes data to each realm and starts a client that generates constant load."""
    zk = KazooClient(node["zk"])
    zk.start()
    zk.create("/orders", b'{"open": 3, "note": "a value in JSON"}')
    zk.create("/" + EVIL, EVIL.encode())
    zk.create("/many")
    for first in range(0, CHILDREN, 250):
        group = zk.transaction()
        for nth in range(first, first + 250):
            group.create(f"/many/child-{nth:05}", b"x")
        group.commit()
    zk.create("/lock", b"\x00\x01\xff", ephemeral=True)
    for nth in range(300):
        key, value = (
            base64.b64encode(text.encode()).decode()
            for text in (f"/registry/pods/{nth:03}", f"pod {nth}")
        )
        assert (
            ask(node["etcd"], "POST", "/v3/kv/put", json.dumps({"key": key, "value": value}))[0]
            == 200
        )
    service = {
        "Name": "web",
        "ID": "web-1",
        "Port": 80,
        "Tags": ["blue"],
        "Check": {"Name": "alive", "TTL": "1h", "Status": "critical", "Notes": ""},
    }
    assert ask(node["consul"], "PUT", "/v1/agent/service/register", json.dumps(service))[0] == 200
    assert ask(node["consul"], "PUT", "/v1/kv/app/colour", "green")[0] == 200

    def work():
        with contextlib.suppress(Exception):  # The client stops when its node dies.
            while True:
                answers = [zk.set_async("/orders", b'{"open": 4}') for _ in range(8)]
                answers += [zk.get_async("/orders") for _ in range(24)]
                [answer.get(timeout=30) for answer in answers]
                time.sleep(0.005)

    threading.Thread(target=work, daemon=True).start()


def main(program, shots=None):
    if shots:
        pathlib.Path(shots).mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as data, contextlib.ExitStack() as last:
        cluster = Cluster(program, data)
        last.callback(cluster.stop)
        browser = Browser(shots)
        last.callback(browser.driver.quit)
        nodes = cluster.nodes()
        home = f"http://{nodes[0]['admin']}/"

        browser.driver.get(home + "#/operate")
        browser.sees("Changes need the admin token")
        browser.driver.get(f"{home}#token={TOKEN}")
        browser.sees(
            "and all is well", "3 of 3 members", "No client requests", "pages not in memory"
        )
        browser.look("empty-overview")
        browser.driver.get(home + "#/data")
        browser.sees("zookeeper", "czxid", "world:anyone")
        browser.look("empty-znodes")

        fill(nodes[0])
        browser.driver.get(home + "#/")
        browser.sees("ZooKeeper", "local reads", "p99.9")
        # Collect some history for screenshots.
        time.sleep(20 if shots or os.environ.get("SAVE") else 2)
        browser.look("busy-overview")
        browser.driver.get(home + "#/latency/zk/write")
        browser.sees(
            "A write takes", "the leader’s disk", "ZooKeeper writes", "Until it is applied"
        )
        browser.driver.find_element(By.TAG_NAME, "canvas").send_keys(Keys.ARROW_LEFT)
        browser.sees(
            "a second, half within", "The slowest batches of the last hour", "of which, ms"
        )
        browser.look("busy-latency")
        pages(browser, home)
        changes.history(browser, home, nodes[0])
        changes.top(browser, home, nodes)
        changes.clients(browser, home, nodes)
        changes.operate(browser, home, nodes[0]["admin"])
        strangers(nodes[0]["admin"])
        changes.reader(browser, cluster, nodes[2]["id"])
        changes.survive(browser, cluster)

        nodes = cluster.nodes()
        leader = json.loads(ask(nodes[0]["admin"], "GET", "/cluster")[1])["leader"]
        leading = next(node for node in nodes if node["id"] == leader)
        browser.driver.get(f"http://{leading['admin']}/")
        browser.sees(f"live from node {leader}")
        os.kill(leading["pid"], signal.SIGKILL)
        browser.sees(
            f"since node {leader} stopped responding",
            f"Node {leader} is unreachable",
            "one more voter",
            seconds=15,
        )
        assert leading["admin"] not in browser.driver.current_url
        browser.look("broken-overview")
        follower = next(
            node
            for node in nodes
            if node["id"] != leader and node["admin"] not in browser.driver.current_url
        )
        os.kill(follower["pid"], signal.SIGKILL)
        browser.sees("1 of 3 voters respond", "nothing can be written", seconds=15)
        browser.look("lost-overview")
        moves.trip(browser, program)
        assert not browser.wrong, "\n".join(browser.wrong)
    print("board: ok")


def pages(browser, home):
    """All stored data can be browsed page by page, and none of it is executed."""
    driver = browser.driver
    driver.get(home + "#/data")
    browser.sees(EVIL, "orders")
    driver.find_element(By.LINK_TEXT, EVIL).click()
    browser.sees("dataLength", "persistent")
    assert driver.find_element(By.TAG_NAME, "pre").text == EVIL and driver.title == "Data · quorate"
    browser.look("busy-evil")
    driver.get(home + "#/data/znodes?at=/orders")
    browser.sees("JSON", '"open": 4')
    browser.look("busy-znode")
    driver.get(home + "#/data/znodes?at=/many")
    browser.sees("child-00000", "child-00199", "Next page")
    for nth in range(200, CHILDREN, 200):
        driver.find_element(By.LINK_TEXT, "Next page").click()
        browser.sees(f"child-{nth:05}", f"child-{nth + 199:05}")
    assert not driver.find_elements(By.LINK_TEXT, "Next page")
    browser.look("busy-many")
    driver.get(home + "#/data/keys")
    browser.sees("/registry/pods/000", "Next page")
    prefix = driver.find_element(By.ID, "prefix")
    prefix.send_keys("/registry/pods/29", Keys.ENTER)
    browser.sees("/registry/pods/299", "7 B")
    assert "/registry/pods/289" not in browser.text()
    browser.look("busy-keys")
    driver.find_element(By.LINK_TEXT, "/registry/pods/299").click()
    browser.sees("pod 299", "version")
    driver.get(home + "#/data/services")
    browser.sees("web", "instances")
    driver.find_element(By.LINK_TEXT, "web").click()
    browser.sees("web-1", "critical", "blue")
    browser.look("busy-service")
    driver.get(home + "#/data/entries")
    driver.find_element(By.TAG_NAME, "body")
    browser.sees("app/colour")
    driver.find_element(By.LINK_TEXT, "app/colour").click()
    browser.sees("green", "ModifyIndex")
    # Keyboard navigation: the first tab stop skips the header, and the next ones link to the pages.
    driver.get(home + "#/")
    browser.sees("Members")
    driver.execute_script("document.activeElement.blur()")
    stops = []
    for _ in range(4):
        driver.switch_to.active_element.send_keys(Keys.TAB)
        stops.append(driver.switch_to.active_element.text)
    assert stops == ["Skip to content", "quorate", "Overview", "Latency"], stops
    driver.switch_to.active_element.send_keys(Keys.TAB)
    driver.switch_to.active_element.send_keys(Keys.ENTER)
    browser.sees("Consul services")


def strangers(admin):
    """Cross-site requests are refused."""
    port = admin.split(":")[1]
    script = {"X-Quorate": "dashboard"}
    assert ask(admin, "POST", "/transfer", Origin="http://evil.example", **script)[0] == 403
    assert ask(admin, "POST", "/transfer", Origin=f"http://{admin}")[0] == 403, (
        "a form has no such header"
    )
    assert ask(admin, "DELETE", "/session/1", Origin=f"http://{admin}", **script)[0] == 404
    assert ask(admin, "GET", "/status", Host=f"evil.example:{port}")[0] == 403
    assert ask(admin, "GET", "/status", Host=f"localhost:{port}")[0] == 200


if __name__ == "__main__":
    main(*sys.argv[1:])
