"""Opens each page of the site, and the answers of some results folders, from the disk, in three
widths, in light and dark mode."""

import pathlib
import shutil
import subprocess
import sys
import tempfile

from world import DOCS, Browser

PAGES = ["index", "latency", "connections", "state", "failover"]

# Folders with two and with many systems, and with fixed rates, closed loops and faults.
ANSWERS = ["20270101-0.4.0-etcd", "20270105-speed", "20270108-fairness", "20270109-faults-compared"]

# Returns the cells of tables whose contents do not fit.
OVERFLOWING = """
return [...document.querySelectorAll("td, th")]
  .filter(cell => cell.scrollWidth > cell.clientWidth + 1)
  .map(cell => `"${cell.textContent}" leaves its cell`);
"""

# The charts ask for Arial. A Linux without it, and without a substitute, takes DejaVu Sans, which
# is much wider.
FONTS = ["Liberation Sans", "DejaVu Sans"]

# Returns the texts of charts that are too small in the given font, leave their chart, or overlap
# another text.
UNREADABLE = """
const wrong = [], font = document.head.appendChild(document.createElement("style"));
font.textContent = `svg text { font-family: "${arguments[0]}" !important }`;
for (const chart of document.querySelectorAll("svg")) {
  const frame = chart.getBoundingClientRect(), scale = frame.width / chart.viewBox.baseVal.width;
  const texts = [...chart.querySelectorAll("text")].map(text => [text, text.getBoundingClientRect()]);
  texts.forEach(([text, box], nth) => {
    const say = what => wrong.push(`"${text.textContent}" in "${chart.ariaLabel}" ${what}`);
    const overlaps = ([, other]) => Math.min(box.right, other.right) - Math.max(box.left, other.left) > 1
      && Math.min(box.bottom, other.bottom) - Math.max(box.top, other.top) > 3;
    if (parseFloat(getComputedStyle(text).fontSize) * scale < 10) say("is smaller than 10 pixels");
    if (box.left < frame.left || box.right > frame.right || box.bottom > frame.bottom) say("leaves the chart");
    if (texts.slice(0, nth).some(overlaps)) say("overlaps another text");
  });
}
font.remove();
return wrong;
"""

# Returns the brightness, from 0 to 255, of the page, of a chart, and of a chart's text.
BRIGHTNESS = """
const of = (selector, property) => +getComputedStyle(document.querySelector(selector))[property].match(/\\d+/g)[1];
return [of("body", "backgroundColor"), of(".card", "fill"), of("svg text", "fill")];
"""


def inspect(driver, scheme):
    wrong = [
        f"{fault} in {font}" for font in FONTS for fault in driver.execute_script(UNREADABLE, font)
    ]
    page, chart, text = (value < 128 for value in driver.execute_script(BRIGHTNESS))
    if not (page == chart == (scheme == "dark") != text):
        wrong.append(f"the colours are not those of the {scheme} mode")
    return wrong


def inspect_answer(driver, scheme):
    return inspect(driver, scheme) + driver.execute_script(OVERFLOWING)


def look(browser, path, name, inspect):
    """Looks at a page as it opens, and with all its details open."""
    browser.driver.get(path.as_uri())
    browser.look(name)
    browser.driver.execute_script(
        "document.querySelectorAll('details').forEach(one => one.open = true)"
    )
    browser.look(f"{name}-open", inspect)


def main(loadgen, shots=None):
    for font in FONTS:
        if not subprocess.check_output(["fc-list", font]):
            raise SystemExit(
                f"the font {font} is missing; install the packages fonts-liberation and fonts-dejavu-core"
            )
    with tempfile.TemporaryDirectory() as site:
        subprocess.run(
            [loadgen, "report", "--site", site, DOCS.parent / "results"],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        browser = Browser(shots)
        try:
            for page in PAGES:
                look(browser, pathlib.Path(site, f"{page}.html"), f"site-{page}", inspect)
            for name in ANSWERS:
                folder = shutil.copytree(DOCS.parent / "results" / name, pathlib.Path(site, name))
                subprocess.run([loadgen, "report", folder], check=True, stdout=subprocess.DEVNULL)
                look(browser, folder / "index.html", f"answer-{name}", inspect_answer)
        finally:
            browser.driver.quit()
    if browser.wrong:
        raise SystemExit("\n".join(browser.wrong))
    print(f"{len(PAGES) + len(ANSWERS)} pages are readable in all widths")


main(*sys.argv[1:])
