// Selects the page, updates it once a second, and switches to another member if this node fails.

import { clients } from "/dashboard/clients.js";
import { request, el, morph, show, takeToken, token } from "/dashboard/page.js";
import { data } from "/dashboard/data.js";
import { latency } from "/dashboard/latency.js";
import { operate } from "/dashboard/operate.js";
import { overview } from "/dashboard/overview.js";
import { top } from "/dashboard/top.js";
import { PLUGIN_PAGES } from "/dashboard/plugins.js";

/// Each page's name in the URL, its title, the function that shows it, and whether every update redraws it.
const PAGES = [
  ["", "Overview", overview, true], ["latency", "Latency", latency, true], ["data", "Data", data, false],
  ["top", "Top", top, true], ["clients", "Clients", clients, true], ["operate", "Operate", operate, true], ...PLUGIN_PAGES,
];

/// After this many failed requests in a row the node counts as dead.
const FAILURES_MAX = 2;

let cluster = null;
let failures = 0;
/// The members' admin URLs at the time when this page was loaded. The content security policy allows requests only to these URLs.
let adminUrls = null;

const route = () => {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  return { path, query };
};

function draw(hasNavigated) {
  const { path, query } = route();
  const [pageName, title, page, live] = PAGES.find(([name]) => name === path.split("/")[0]) ?? PAGES[0];
  document.title = `${title} · quorate`;
  const links = PAGES.map(([name, text]) =>
    el("a", { href: `#/${name}`, "aria-current": name === pageName ? "page" : null }, text));
  morph(document.querySelector("nav"), el("nav", { "aria-label": "Pages" }, links));
  if (cluster && (live || hasNavigated)) page(cluster, path, query, hasNavigated);
}

function setStatus(text, isLost = false) {
  const source = document.getElementById("source");
  if (source.textContent !== text) source.textContent = text;
  source.className = isLost ? "lost" : "";
}

async function refresh() {
  if (document.hidden) return;
  try {
    const first = cluster === null;
    cluster = await request("/cluster");
    failures = 0;
    const now = cluster.members.map((member) => member.admin).filter(Boolean);
    adminUrls ??= now;
    if (now.some((url) => !adminUrls.includes(url)) && !isInUse()) return location.reload();
    const [, from] = /(?:^|&)from=(\d+)/.exec(route().query) ?? [];
    setStatus(`live from node ${cluster.queried_node}` + (from ? `, since node ${from} stopped responding` : ""));
    draw(first);
  } catch (error) {
    if (error.refused) {
      setStatus("");
      return show(el("h1", {}, "You lack permission to view this cluster."), el("p", { class: "quiet" }, `${error.message}.`));
    }
    failures += 1;
    const nodeName = cluster ? `node ${cluster.queried_node}` : "this node";
    setStatus(`${nodeName} does not respond; this page is out of date`, true);
    if (failures >= FAILURES_MAX) await failOver();
  }
}

/// Whether the user has typed something or has a dialog open.
const isInUse = () =>
  document.querySelector("dialog") !== null || [...document.querySelectorAll("input")].some((input) => input.value !== input.defaultValue);

/// Opens the same page at another member that responds, if this browser can reach one.
async function failOver() {
  const isLoopback = (host) => ["localhost", "127.0.0.1", "[::1]"].includes(host);
  const others = (cluster?.members ?? []).filter((member) => member.id !== cluster.queried_node && adminUrls.includes(member.admin));
  const reachable = others.filter(({ admin }) => !isLoopback(new URL(admin).hostname) || isLoopback(location.hostname));
  const alive = reachable.map(async ({ admin }) => {
    await fetch(`${admin}/healthz`, { mode: "no-cors", signal: AbortSignal.timeout(1500) });
    return admin;
  });
  const next = await Promise.any(alive).catch(() => null);
  const { path, query } = route();
  const rest = query.replace(/&?from=\d+/, "");
  // A token that ends with `@ADDRESS` is valid only at that address, so it is not passed on.
  const shared = token()?.includes("@") === false ? `&token=${token()}` : "";
  if (next) location.replace(`${next}/#/${path}?${rest && `${rest}&`}from=${cluster.queried_node}${shared}`);
  else setStatus(`node ${cluster?.queried_node ?? ""} does not respond, and no other member can be reached from here; trying again`, true);
}

window.addEventListener("hashchange", () => {
  takeToken();
  draw(true);
  document.getElementById("main").focus({ preventScroll: true });
});
document.addEventListener("visibilitychange", refresh);
takeToken();
draw(false);
for (;;) {
  await refresh();
  await new Promise((done) => setTimeout(done, 1000));
}
