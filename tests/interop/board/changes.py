"""Tests the pages for clients, their costs, key history and operations. Every change must ask for
confirmation."""

import base64
import http.client
import json
import threading

from kazoo.client import KazooClient, KazooState
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import Select

from world import TOKEN, ask, within

# Text that the page must escape.
SCRIPT = "<script>"


def etcd(node, call, **fields):
    coded = {
        key: base64.b64encode(value).decode() if isinstance(value, bytes) else value
        for key, value in fields.items()
    }
    status, body = ask(node["etcd"], "POST", f"/v3/{call}", json.dumps(coded))
    assert status == 200, body
    return json.loads(body)


def field(number, content):
    """Encodes a protobuf field shorter than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def history(browser, home, node):
    """The page compares a key's revisions and identifies a Kubernetes object by name."""
    driver = browser.driver
    for replicas in (1, 3):
        value = {"image": "web:7", "replicas": replicas, "note": SCRIPT}
        etcd(node, "kv/put", key=b"config/web", value=json.dumps(value).encode())
    driver.get(home + "#/data/key?at=config/web")
    browser.sees('"replicas": 3', "Revisions", "Compare")
    browser.press("Compare")
    browser.sees('-   "replicas": 1', '+   "replicas": 3', '    "image": "web:7"')
    browser.look("busy-diff")
    first = Select(driver.find_element(By.NAME, "than")).options[-1].text
    driver.find_element(By.LINK_TEXT, first).click()
    browser.sees('"replicas": 1')
    lines = driver.execute_async_script(
        "const [before, after, done] = arguments; import('/dashboard/diff.js').then(({ diff }) => done(diff(before, after)))",
        ["a", "b", "c", "d"],
        ["a", "c", "x", "d"],
    )
    assert lines == [[" ", "a"], ["-", "b"], [" ", "c"], ["+", "x"], [" ", "d"]], lines

    metadata = field(1, b"web-0") + field(3, b"shop")
    pod = b"k8s\0" + field(1, field(1, b"v1") + field(2, b"Pod")) + field(2, field(1, metadata))
    etcd(node, "kv/put", key=b"/registry/pods/shop/web-0", value=pod)
    driver.get(home + "#/data/keys?at=/registry/pods/shop")
    browser.sees("Pod shop/web-0")
    driver.find_element(By.LINK_TEXT, "/registry/pods/shop/web-0").click()
    browser.sees("Pod shop/web-0", "6b 38 73 00")


def top(browser, home, nodes):
    """A client of another node writes to one key, whose name is markup, and to many keys with one
    prefix. The page names the client and both."""
    driver, address, stop = browser.driver, "127.0.0.77", threading.Event()
    hot_key = f"hot/{SCRIPT}{'x' * 100}\x1b"

    def write():
        connection = http.client.HTTPConnection(nodes[1]["consul"], source_address=(address, 0))

        def put(path, body):
            connection.request("PUT", path, body)
            response = connection.getresponse()
            answer = response.read()
            assert response.status == 200, answer

        number = 0
        while not stop.wait(0.02):
            number += 1
            value = f"{number:0100000}"
            put(f"/v1/kv/queue/jobs/{number % 20}", value)

            # Consul rejects a control character in a path, but not in a transaction.
            operation = {"Verb": "set", "Key": hot_key, "Value": base64.b64encode(value.encode()).decode()}
            put("/v1/txn", json.dumps([{"KV": operation}]))

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    shown_key = hot_key.replace("\x1b", "\\u{1b}")
    driver.get(home + "#/top")
    browser.sees("Heaviest clients", address, "Hottest keys", shown_key, "Hottest prefixes")
    browser.look("busy-top")
    assert not driver.find_elements(By.XPATH, "//main//script")

    driver.find_element(By.LINK_TEXT, "bytes").click()
    first_client = "//table[@aria-label='Heaviest clients']/tbody/tr[1]/th/a"
    within(
        10,
        "the writer is first",
        lambda: (
            "by=bytes" in (link := driver.find_element(By.XPATH, first_client)).get_attribute("href")
            and link.text == address
            and link.click() is None
        ),
    )
    browser.sees("Its operations", "PUT /v1/kv/", shown_key, "Its prefixes", "queue/jobs/")
    assert "/orders" not in browser.text(), "that key belongs to another client"
    browser.look("busy-top-client")

    # With many connections, the client needs more than its share.
    writers = [writer] + [threading.Thread(target=write, daemon=True) for _ in range(12)]
    for thread in writers[1:]:
        thread.start()
    driver.get(home + "#/top")
    waiting_client = "//table[@aria-label='Waiting for their share']/tbody/tr[1]/th/a"
    within(20, "the writer waits", lambda: driver.find_element(By.XPATH, waiting_client).text == address)

    stop.set()
    for thread in writers:
        thread.join()


def clients(browser, home, nodes):
    """Two clients on different nodes compete for a lock. Ending the holder's session by button
    passes the lock on."""
    driver, node = browser.driver, nodes[0]
    holder, waiter = KazooClient(node["zk"]), KazooClient(nodes[1]["zk"])
    lost, acquired = threading.Event(), threading.Event()
    holder.add_listener(lambda state: lost.set() if state == KazooState.LOST else None)
    holder.start()
    waiter.start()
    path = f"/jobs/{SCRIPT}"
    holder.Lock(path).acquire()
    threading.Thread(
        target=lambda: waiter.Lock(path).acquire() and acquired.set(), daemon=True
    ).start()

    driver.get(home + "#/clients")
    browser.sees("requests/s", "ZooKeeper", "connections in all")
    browser.look("busy-clients")
    driver.find_element(By.LINK_TEXT, "watches").click()
    browser.sees("connections in all")
    driver.find_element(By.LINK_TEXT, "ZooKeeper sessions").click()
    browser.sees("ephemeral nodes", f"{holder.client_id[0]:x}")
    browser.look("busy-sessions")
    driver.find_element(By.LINK_TEXT, "Locks").click()
    browser.sees(path, f"{holder.client_id[0]:x}")
    browser.look("busy-locks")
    driver.find_element(By.LINK_TEXT, path).click()
    browser.sees("holds it", f"{waiter.client_id[0]:x}")
    browser.press(f"End {holder.client_id[0]:x}")
    browser.sees("must open a new one")
    browser.look("dialog-session")
    assert not lost.is_set() and not acquired.is_set(), "the action is not confirmed yet"
    browser.press("End the session", "dialog")
    browser.sees("has ended.")
    assert lost.wait(10) and acquired.wait(10)
    browser.press("Close", "dialog")
    holder.stop()

    lease = int(etcd(node, "lease/grant", TTL="600")["ID"])
    etcd(node, "kv/put", key=b"leased", value=b"x", lease=str(lease))
    driver.get(home + "#/clients/leases")
    browser.press(f"End lease {lease:x}")
    browser.press("End the lease", "dialog")
    browser.sees("has ended.")
    assert "kvs" not in etcd(node, "kv/range", key=b"leased")
    browser.press("Close", "dialog")

    port = waiter._connection._socket.getsockname()[1]
    driver.get(home + "#/clients/connections?by=watches")
    browser.press(f"End the connection from 127.0.0.1:{port}")
    browser.press("End the connection", "dialog")
    browser.sees("has closed the connection")
    browser.press("Close", "dialog")
    within(
        10,
        "the client comes back",
        lambda: waiter._connection._socket.getsockname()[1] != port and waiter.exists("/jobs"),
    )
    waiter.stop()


def operate(browser, home, admin):
    """Leadership transfer, membership changes and snapshots each explain their effect and wait for
    confirmation."""
    driver = browser.driver
    cluster = lambda: json.loads(ask(admin, "GET", "/cluster")[1])
    leader = cluster()["leader"]
    heir = next(one["id"] for one in cluster()["members"] if one["id"] != leader)
    driver.get(home + "#/operate")
    browser.sees(f"Node {leader} leads.", "Each write needs 2 of 3 voters: 1 may fail.")
    browser.look("busy-operate")
    browser.press(f"Transfer leadership: node {heir}")
    browser.sees("transfers leadership", "The quorum does not change.")
    browser.look("dialog-transfer")
    browser.press("Cancel", "dialog")
    assert not driver.find_elements(By.TAG_NAME, "dialog") and cluster()["leader"] == leader
    browser.press(f"Transfer leadership: node {heir}")
    browser.press(f"Transfer to node {heir}", "dialog")
    browser.sees("is taking over")
    browser.press("Close", "dialog")
    browser.sees(f"Node {heir} leads.")

    driver.find_element(By.NAME, "id").send_keys("4")
    driver.find_element(By.NAME, "address").send_keys("127.0.0.1:9")
    driver.find_element(By.NAME, "votes").click()
    browser.press("Add…")
    browser.sees("Node 4 at 127.0.0.1:9", "It gets no vote")
    browser.press("Add node 4", "dialog")
    browser.sees("Node 4 is a member.")
    browser.press("Close", "dialog")
    browser.press("Promote: node 4")
    browser.sees(
        "From then on each write needs 3 of 4 voters: if one of them fails, nothing can be written."
    )
    browser.press("Promote", "dialog")
    browser.sees("Not done:")
    browser.complaints()  # Discard Chromium's log entry for the refusal.
    browser.press("Cancel", "dialog")
    browser.press("Remove: node 4")
    browser.press("Remove node 4", "dialog")
    browser.sees("is no longer a member")
    browser.press("Close", "dialog")
    within(10, "three members", lambda: len(cluster()["members"]) == 3)
    # Wait for the page to update, because the buttons below the row will move.
    gone = "//button[@aria-label='Remove: node 4']"
    within(10, "a page without node 4", lambda: not driver.find_elements(By.XPATH, gone))

    browser.press("Take a snapshot…")
    browser.press("Take a snapshot", "dialog")
    browser.sees("The snapshot will end at batch")
    browser.press("Close", "dialog")
    browser.sees("Download the newest", seconds=30)
    link = driver.find_element(By.LINK_TEXT, "Download the newest").get_attribute("href")
    assert len(ask(admin, "GET", link[link.index("/snapshot") :], Authorization="")[1]) > 1000


def reader(browser, cluster, id):
    """A read-only user sees no buttons, and direct requests are refused."""
    file = cluster.data / f"node-{id}.toml"
    config = file.read_text()
    file.write_text(config + 'admin-viewers = ["anybody"]\n')
    cluster.kill(id)
    cluster.restart(id)
    admin = next(node["admin"] for node in cluster.nodes() if node["id"] == id)
    browser.driver.get(f"http://{admin}/#/operate")
    browser.sees("This dashboard is read-only", "Each write needs 2 of 3 voters")
    buttons = browser.driver.find_elements(By.XPATH, "//main//button")
    assert not buttons, [button.text for button in buttons]
    browser.look("reader-operate")
    own = {"Origin": f"http://{admin}", "X-Quorate": "dashboard"}
    for method, path in [
        ("POST", "/transfer?to=1"),
        ("POST", "/snapshot"),
        ("DELETE", "/member/1"),
        ("DELETE", "/session/1"),
    ]:
        assert ask(admin, method, path, **own)[0] == 403, path
    browser.driver.get(f"http://{admin}/#/clients")
    browser.sees("has permission to read all data")
    browser.driver.get(f"http://{admin}/#/top")
    browser.sees("Heaviest clients", "127.0.0.1", "Keys are hidden")
    assert "/orders" not in browser.text()
    browser.complaints()  # Discard the log entries for the refused requests.
    file.write_text(config)
    cluster.kill(id)
    cluster.restart(id)


def survive(browser, cluster):
    """Each page fails over to another member when its node dies."""
    for path, words in [
        ("clients/sessions", "ephemeral nodes"),
        ("data/keys", "/registry/pods/000"),
        ("operate", "Add a member"),
        ("latency", "ZooKeeper writes"),
    ]:
        id = json.loads(ask(cluster.nodes()[0]["admin"], "GET", "/cluster")[1])["leader"]
        admin = next(node["admin"] for node in cluster.nodes() if node["id"] == id)
        browser.driver.get(f"http://{admin}/#/{path}?token={TOKEN}")
        browser.sees(f"live from node {id}", words)
        cluster.kill(id)
        browser.sees(f"since node {id} stopped responding", words, seconds=20)
        # On a busy machine the page may also skip a node that responds late.
        moved = lambda: (
            admin not in browser.driver.current_url and f"#/{path}" in browser.driver.current_url
        )
        within(10, f"{path} at another node", moved)
        cluster.restart(id)
