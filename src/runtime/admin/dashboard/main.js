// Selects the page, updates it once a second, and switches to another member if this node fails.

import { clients } from "/dashboard/clients.js";
import { ask, el, morph, show, takeToken, token } from "/dashboard/page.js";
import { data } from "/dashboard/data.js";
import { latency } from "/dashboard/latency.js";
import { move } from "/dashboard/move.js";
import { operate } from "/dashboard/operate.js";
import { overview } from "/dashboard/overview.js";

/// Name in the address, title, function that shows the page, and whether every update redraws it.
const PAGES = [
  ["", "Overview", overview, true], ["latency", "Latency", latency, true], ["data", "Data", data, false],
  ["clients", "Clients", clients, true], ["operate", "Operate", operate, true], ["move", "Move", move, true],
];

/// After this many failed requests in a row the node counts as dead.
const PATIENCE = 2;

let cluster = null;
let failed = 0;
/// The members' admin ports at the time when this page was loaded: the browser allows requests only to them.
let doors = null;

const place = () => {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  return { path, query };
};

function draw(moved) {
  const { path, query } = place();
  const [own, title, page, live] = PAGES.find(([name]) => name === path.split("/")[0]) ?? PAGES[0];
  document.title = `${title} · quorate`;
  const links = PAGES.map(([name, text]) =>
    el("a", { href: `#/${name}`, "aria-current": name === own ? "page" : null }, text));
  morph(document.querySelector("nav"), el("nav", { "aria-label": "Pages" }, links));
  if (cluster && (live || moved)) page(cluster, path, query, moved);
}

function say(text, lost = false) {
  const source = document.getElementById("source");
  if (source.textContent !== text) source.textContent = text;
  source.className = lost ? "lost" : "";
}

async function look() {
  if (document.hidden) return;
  try {
    const first = cluster === null;
    cluster = await ask("/cluster");
    failed = 0;
    const now = cluster.members.map((member) => member.admin).filter(Boolean);
    doors ??= now;
    if (now.some((door) => !doors.includes(door)) && !isInUse()) return location.reload();
    const [, from] = /(?:^|&)from=(\d+)/.exec(place().query) ?? [];
    say(`live from node ${cluster.queried_node}` + (from ? `, since node ${from} stopped responding` : ""));
    draw(first);
  } catch (why) {
    if (why.refused) {
      say("");
      return show(el("h1", {}, "You lack permission to view this cluster."), el("p", { class: "quiet" }, `${why.message}.`));
    }
    failed += 1;
    const asked = cluster ? `node ${cluster.queried_node}` : "this node";
    say(`${asked} does not respond; this page is out of date`, true);
    if (failed >= PATIENCE) await goOn();
  }
}

/// The user has typed something, or has a dialog open.
const isInUse = () =>
  document.querySelector("dialog") !== null || [...document.querySelectorAll("input")].some((one) => one.value !== one.defaultValue);

/// Opens the same page at another member that answers, if this browser can reach one.
async function goOn() {
  const isHere = (host) => ["localhost", "127.0.0.1", "[::1]"].includes(host);
  const others = (cluster?.members ?? []).filter((member) => member.id !== cluster.queried_node && doors.includes(member.admin));
  const within = others.filter(({ admin }) => !isHere(new URL(admin).hostname) || isHere(location.hostname));
  const alive = within.map(async ({ admin }) => {
    await fetch(`${admin}/healthz`, { mode: "no-cors", signal: AbortSignal.timeout(1500) });
    return admin;
  });
  const next = await Promise.any(alive).catch(() => null);
  const { path, query } = place();
  const rest = query.replace(/&?from=\d+/, "");
  // A token that ends with an address is valid only there.
  const shared = token()?.includes("@") === false ? `&token=${token()}` : "";
  if (next) location.replace(`${next}/#/${path}?${rest && `${rest}&`}from=${cluster.queried_node}${shared}`);
  else say(`node ${cluster?.queried_node ?? ""} does not respond, and no other member can be reached from here; trying again`, true);
}

window.addEventListener("hashchange", () => {
  takeToken();
  draw(true);
  document.getElementById("main").focus({ preventScroll: true });
});
document.addEventListener("visibilitychange", look);
takeToken();
draw(false);
for (;;) {
  await look();
  await new Promise((done) => setTimeout(done, 1000));
}
