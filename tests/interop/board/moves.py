"""Tests the page "Move" on a real move. Another quorate node plays etcd. Run this file alone for
only this test."""

import contextlib
import json
import pathlib
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

from selenium.webdriver.common.by import By

from changes import etcd
from world import TOKEN, Browser, ask, within

# Text that runs as a script unless the page escapes it.
EVIL = "<img src=x onerror=document.title='owned'>"

# Changes the answers that the page gets, to show states that a healthy move does not reach.
PRETEND = """
const [report, data] = arguments;
window.realFetch ??= window.fetch;
window.fetch = async (path, options) => {
  const answer = await window.realFetch(path, options);
  const more = { "/move": report, "/move/data": data }[path];
  return more ? Response.json({ ...(await answer.json()), ...more }) : answer;
};
"""


def free_address():
    for port in free_address.ports:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


free_address.ports = iter(range(26500, 27000))


def serve(last, program, data, *flags):
    """Starts a cluster of one node, which `last` stops."""
    node = {door: free_address() for door in ("native", "admin", "etcd")}
    own = [
        "--data",
        data,
        "--disk",
        "200M",
        "--zk",
        "off",
        *(f"--{door}={at}" for door, at in node.items()),
        *flags,
    ]
    subprocess.run([program, "format", *own], stdout=subprocess.DEVNULL, check=True)
    process = subprocess.Popen([program, "serve", "--admin-write=true", "--log", "error", *own])
    last.callback(process.wait)
    last.callback(process.kill)
    return node


def report(node):
    return json.loads(ask(node["admin"], "GET", "/move")[1])


def button(browser, text, where="main"):
    return browser.driver.find_element(By.XPATH, f"//{where}//button[normalize-space()='{text}']")


def step(browser, text, agree, result):
    within(30, f"{text} is enabled", lambda: button(browser, text).is_enabled())
    browser.press(text)
    browser.press(agree, "dialog")
    browser.sees(result)
    browser.press("Close", "dialog")


def trip(browser, program):
    """Takes each step of a move by its button."""
    with tempfile.TemporaryDirectory() as data, contextlib.ExitStack() as last:
        old = serve(last, program, f"{data}/old")
        new = serve(
            last,
            program,
            f"{data}/new",
            "--move-from",
            "etcd",
            "--move-servers",
            f"http://{old['etcd']}",
        )
        for node in (old, new):
            within(30, "a node serves", lambda: ask(node["admin"], "GET", "/readyz")[0] == 200)
        etcd(old, "kv/put", key=b"greeting", value=b"hello")
        watch = b'{"create_request": {"key": "YQ=="}}'
        # A client that stays on etcd.
        last.enter_context(urllib.request.urlopen(f"http://{old['etcd']}/v3/watch", watch))

        browser.driver.get(f"http://{old['admin']}/#/move?token={TOKEN}")
        browser.sees("How to begin", "move-servers")
        browser.look("unconfigured-move")
        browser.driver.get(f"http://{new['admin']}/#/move?token={TOKEN}")
        within(30, "the check is enabled", lambda: button(browser, "Check").is_enabled())
        browser.press("Check")
        browser.sees("The last step", "hash", "Done.")
        step(browser, "Start…", "Start the move", "The load has begun.")
        browser.sees(
            "etcd leads, and quorate follows.",
            "In sync.",
            "verified as equal",
            "Switch needs your confirmation",
        )
        browser.look("following-move")
        troubled(browser)
        step(browser, "Load again…", "Load again", "The load has begun.")
        browser.driver.execute_script(PRETEND, None, None)
        within(30, "the rehearsal is enabled", lambda: button(browser, "Rehearse").is_enabled())
        browser.press("Rehearse")
        browser.sees("Predicted: no writes for")

        within(30, "the switch is enabled", lambda: button(browser, "Switch…").is_enabled())
        browser.press("Switch…")
        assert not button(browser, "Switch to quorate", "dialog").is_enabled(), (
            "the override must be ticked first"
        )
        browser.look("switch-move")
        browser.driver.find_element(By.NAME, "ignore-clients").click()
        assert report(new)["phase"] == "following"
        browser.press("Switch to quorate", "dialog")
        browser.sees("quorate leads. There were no writes for")
        browser.press("Close", "dialog")
        browser.sees("quorate leads, and etcd follows.", "fencing etcd", "taking over", "Back…")
        browser.look("leading-move")
        step(browser, "Back…", "Go back to etcd", "etcd leads. There were no writes for")
        assert report(new)["phase"] == "following"
        subprocess.run(
            [program, "move", "switch", "--yes", "--ignore-clients", "--admin", new["admin"]],
            check=True,
        )
        browser.sees("quorate leads, and etcd follows.")
        seal = json.loads(ask(new["admin"], "GET", "/move/data")[1])["seal"]
        assert seal not in browser.text()
        browser.press("Finish…")
        browser.sees("This cannot be undone.", seal)
        browser.press("Finish the move", "dialog")
        browser.sees("The move is over.")
        assert report(new)["phase"] == "none"
        browser.driver.get("about:blank")


def troubled(browser):
    """A failed verification disables the switch, and no text from etcd or its keys is executed."""
    record = {
        "key": EVIL,
        "value": EVIL * 3,
        "create_revision": 2,
        "mod_revision": 7,
        "version": 3,
        "lease": "0",
    }
    answer = {"revision": 7, "count": 1, "more": False, "record": record}
    difference = {
        "key": EVIL,
        "end": "",
        "wall_ms": time.time() * 1000,
        "etcd": answer,
        "quorate": answer | {"record": None},
    }
    browser.driver.execute_script(
        PRETEND,
        {
            "health": "red",
            "verification": {"revision": 7, "age_s": 300, "equal": False, "failure": EVIL},
            "errors": f"following: {EVIL}",
            "members": [
                {"url": "https://etcd-1.a-long-name.of-a-cluster.example.com:2379", "error": EVIL}
            ],
            "lag": {"ms": None, "revisions": None, "history": [3, 5, None, 900, 40, None]},
            "compare": {"one_in": 100, "reads": 5000, "skipped": 2, "differences": 1},
            "next": {"step": "switch", "blockers": [EVIL]},
        },
        {"differences": [difference]},
    )
    browser.sees(
        "Failed. Verification failed",
        f"Switch is not possible: {EVIL}",
        f"{EVIL} = ",
        "Load again…",
    )
    assert not button(browser, "Switch…").is_enabled() and not browser.driver.find_elements(
        By.TAG_NAME, "img"
    )
    browser.look("failed-move")


def main(program, shots=None):
    if shots:
        pathlib.Path(shots).mkdir(parents=True, exist_ok=True)
    browser = Browser(shots)
    try:
        begin = time.monotonic()
        trip(browser, program)
    finally:
        browser.driver.quit()
        print(*browser.wrong, sep="\n", end="")
    assert not browser.wrong
    print(f"moves: ok in {time.monotonic() - begin:.0f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
