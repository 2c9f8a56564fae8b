"""Uses the site of `scripts/site` with the keyboard alone, and opens it in three widths, in light
and dark mode."""

import pathlib
import sys

from selenium.webdriver import ActionChains, Keys
from world import Browser, within

site, browser = pathlib.Path(sys.argv[1]).resolve(), Browser(*sys.argv[2:] or [None])
driver = browser.driver


def evaluate(expression):
    return driver.execute_script(f"return {expression}")


def visit(address):
    driver.get("about:blank")
    driver.get(f"{site.as_uri()}/{address}")


def type_keys(*keys):
    ActionChains(driver).send_keys(*keys).perform()


def press(text):
    """Moves the focus to the next control with this text, and activates it."""
    for _ in range(150):
        if evaluate("document.activeElement.textContent") == text:
            return type_keys(Keys.ENTER)
        type_keys(Keys.TAB)
    raise SystemExit(f"the keyboard does not reach {text!r}")


def has_scheme(_, scheme):
    is_dark = (
        evaluate("+getComputedStyle(document.querySelector('main')).color.match(/\\d+/)[0]") > 128
    )
    return (
        [] if is_dark == (scheme == "dark") else [f"the colours are not those of the {scheme} mode"]
    )


def reloads_with_scheme(_, scheme):
    driver.refresh()  # mdBook decides only while loading whether its sidebar fits.
    return has_scheme(_, scheme)


def check_book():
    for page in ["docs/protocol", "results/README", "index"]:
        visit(f"{page}.html")
        browser.look(f"book-{page.split('/')[0]}", reloads_with_scheme)
    type_keys("s")
    within(
        20, "the search has the focus", lambda: evaluate("document.activeElement.type") == "search"
    )
    type_keys("incarnation")
    browser.sees("search results for 'incarnation'")
    visit("index.html")
    press("Watch the simulator")
    browser.sees("Choose a story")


def check_stories():
    for name, texts in evaluate(
        "Object.entries(STORIES).map(([name, scenes]) => [name, scenes.map(scene => scene.text)])"
    ):
        for number, text in enumerate(texts):
            press("Next" if number else name)
            browser.sees(text)
            if number == 2:
                browser.look(f"simulator-{name.split()[1]}", has_scheme)


def check_replay():
    visit("simulator/index.html#seed=7&nodes=5&time=5000")
    browser.sees("Node 5", "leader")
    for text in ["Write x", "Step", "Step", "Cut 2–3", "Play"]:
        press(text)
    browser.sees("x=1")
    for text in ["Kill", "Damage disk", "Pause", "Step"]:
        press(text)
    browser.look("simulator-five", has_scheme)
    view, address = evaluate("[view, location.hash]")
    assert view["cuts"] == ["23"] and view["nodes"][0] is None and not view["failure"], view
    visit(f"simulator/index.html{address}")
    browser.sees("Node 1: stopped")
    assert evaluate("view") == view, f"{address} replays another run"
    visit("simulator/index.html#seed=x&nodes=9&time=x&actions=1k90,2w00,<b>")
    browser.sees("Choose a story", "Node 3")


try:
    check_book()
    check_stories()
    check_replay()
    browser.wrong += browser.complaints()
finally:
    driver.quit()
if browser.wrong:
    raise SystemExit("\n".join(browser.wrong))
print("the book, the stories and the replay work")
