// The latency page, which answers questions such as "Why was it slow at 14:03?". It shows the last hour of one kind of operation,
// and below that the time that batches spent in each stage.

import { PROTOCOLS, KINDS, request, el, millis, morph, number, replace, table } from "/dashboard/page.js";

const STAGES = [
  ["commit", "Until a majority has it on disk", "from the leader’s proposal to its commit"],
  ["disk", "On each node’s own disk", "a write and its flush"],
  ["apply", "Until it is applied", "from its commit to the state"],
];
const REFRESH_MS = 10_000;
/// The steps in which a batch may have waited longest, as the leader measured them.
const WAITS = {
  queue: () => "earlier batches",
  disk: (node) => `the disk of node ${node}, which led`,
  follower: (node) => `the acknowledgement of node ${node}`,
  apply: () => "being applied",
};

let maps = [];
let requestedAt = 0;
let cursor = null; // The number of the column under the pointer.
let minute = null; // The minute, counted from 1970, whose slowest batches are listed; null: those of the whole hour.

export async function latency(cluster, path, query, hasNavigated) {
  const [, of, op] = path.split("/");
  const kinds = cluster.kinds;
  const [first] = [...cluster.operations].sort((one, other) => other.rate - one.rate);
  const wanted = of ? [of, op] : first ? [first.source, first.op] : kinds[0];
  if (!wanted) return replace(el("h1", {}, "Latency"), el("p", { class: "quiet" }, "No client requests yet."));
  const isShown = maps.length && document.contains(maps[0].canvas);
  if (!isShown || hasNavigated) build(kinds, wanted);
  morph(document.getElementById("way"), writeBreakdown(cluster.write_breakdown));
  if (isShown && !hasNavigated && Date.now() - requestedAt < REFRESH_MS) return;
  requestedAt = Date.now();
  list();
  const now = maps;
  await Promise.all(now.map(async (map) => {
    map.hour = await request(`/heatmap?source=${map.of}&op=${map.op}`).catch(() => map.hour);
    if (map.hour && now === maps) draw(map);
  }));
}

// A canvas does not follow a change of the colour scheme by itself.
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => maps.filter((map) => map.hour).forEach(draw));

function build(kinds, [of, op]) {
  const title = (one, other) => `${PROTOCOLS[one] ?? one} ${KINDS[other] ?? other}`;
  const pages = kinds.map(([one, other]) =>
    el("a", { href: `#/latency/${one}/${other}`, "aria-current": one === of && other === op ? "page" : null }, title(one, other)));
  maps = [
    heatmap(of, op, title(of, op), "from a request’s arrival to its reply, over all members"),
    ...STAGES.map(([stage, name, description]) => heatmap("batch", stage, name, description)),
  ];
  maps[0].box.classList.add("first");
  replace(
    el("h1", {}, "Latency"), el("section", { id: "way" }), el("nav", { class: "tabs", "aria-label": "Operations" }, pages), maps[0].box,
    el("p", { class: "note" }, "What a batch of writes waits for, at the same times:"), maps.slice(1).map((map) => map.box),
    el("section", { id: "slowest" }));
}

/// The slowest batches, and where each has waited.
async function list() {
  const { batches } = await request(`/trace?select=${minute === null ? "slowest" : `minute-${minute}`}`).catch(() => ({ batches: [] }));
  const container = document.getElementById("slowest");
  if (!container) return;
  const pick = (which) => () => {
    minute = which;
    list();
  };
  const rows = batches.length === 0 ? el("p", { class: "note" }, "No batch is recorded for that time.") : table("Slowest batches", [
    ["time", (one) => timeWithSeconds(one.at_ms / 1000)],
    ["took, ms", (one) => millis(one.total), "number"],
    ["of which, ms", (one) => millis(one.longest.duration), "number"],
    ["for", (one) => WAITS[one.longest.step](one.longest.node)],
    ["writes", (one) => number(one.commands), "number"],
  ], batches);
  morph(container, el("section", { id: "slowest" },
    el("h2", {}, `The slowest batches of ${minute === null ? "the last hour" : clock(minute * 60)}`,
      el("span", { class: "quiet" }, minute === null ? " – click the heat map to select a minute" : "")),
    minute !== null && el("button", { onclick: pick(null) }, "of the last hour"), rows));
}

/// The stages of a write, with the share of each.
function writeBreakdown(parts) {
  if (!parts) return el("section", { id: "way" }, el("p", { class: "quiet" }, "No writes in the last ten seconds."));
  const names = [
    ["disk", "the leader’s disk"], ["peers", "other members’ disks"], ["apply", "applying it"], ["rest", "client connections, queues, network"],
  ];
  const sum = names.reduce((all, [name]) => all + parts[name], 0);
  let from = 0;
  const bar = names.map(([name]) => {
    const width = (parts[name] / sum) * 100;
    from += width;
    return el("rect", { class: name, x: (from - width).toFixed(2), width: width.toFixed(2), height: 10 });
  });
  const legend = names.map(([name, description]) => el("div", {},
    el("dt", {}, el("svg", { viewBox: "0 0 10 10", "aria-hidden": "true" }, el("rect", { class: name, width: 10, height: 10 })), description),
    el("dd", {}, `${millis(parts[name])} ms`, el("span", { class: "quiet" }, ` ${number((parts[name] / sum) * 100)} %`))));
  return el("section", { id: "way" },
    el("p", {}, `A write takes ${millis(sum)} ms on average:`),
    el("svg", { class: "shares", viewBox: "0 0 100 10", preserveAspectRatio: "none", "aria-hidden": "true" }, bar),
    el("dl", { class: "legend" }, legend));
}

function heatmap(of, op, title, description) {
  const canvas = el("canvas", { tabindex: "0", role: "img", "aria-label": `${title}: arrow keys go through the last hour` });
  const [yAxis, xAxis, readout] = [el("div", { class: "up" }), el("div", { class: "along" }), el("p", { class: "told", role: "status" })];
  const box = el("section", { class: "hour" }, el("h2", {}, title, el("span", { class: "quiet" }, ` – ${description}`)), readout, yAxis, canvas, xAxis);
  const map = { of, op, canvas, yAxis, xAxis, readout, box, hour: null };
  const point = (column) => {
    cursor = column;
    maps.filter((one) => one.hour).forEach(draw);
  };
  canvas.onpointermove = (event) => {
    if (!map.hour) return;
    const { left, width } = canvas.getBoundingClientRect();
    const [{ newest }, columns] = [map.hour, visibleColumnCount()];
    point(newest - columns + 1 + Math.min(columns - 1, Math.max(0, Math.floor(((event.clientX - left) / width) * columns))));
  };
  canvas.onpointerleave = () => point(null);
  canvas.onclick = () => {
    if (cursor === null) return;
    minute = Math.floor((cursor * map.hour.span) / 60);
    list();
  };
  canvas.onkeydown = (event) => {
    if (event.key === "Enter") canvas.click();
    const step = { ArrowLeft: -1, ArrowRight: 1, PageUp: -30, PageDown: 30 }[event.key];
    if (!step || !map.hour) return;
    event.preventDefault();
    const [{ newest }, columns] = [map.hour, visibleColumnCount()];
    point(Math.min(newest, Math.max(newest - columns + 1, (cursor ?? newest + 1) + step)));
  };
  return map;
}

/// Returns how many of the newest columns to show. Leading empty columns are omitted, so that a young cluster fills the width.
function visibleColumnCount() {
  const ages = maps.filter((map) => map.hour).map(({ hour }) => hour.newest + 1 - (hour.counts[0]?.[0] ?? hour.newest));
  return Math.min(maps.find((map) => map.hour).hour.columns, Math.max(30, ...ages));
}

const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const timeWithSeconds = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hourCycle: "h23" });

function draw({ canvas, yAxis, xAxis, readout, hour }) {
  const { counts, bounds, newest, span } = hour;
  const columns = visibleColumnCount();
  const first = newest - columns + 1;
  const used = bounds.map((_, row) => row).filter((row) => counts.some(([, rows]) => rows[row] > 0));
  const [low, high] = used.length ? [Math.max(0, used[0] - 1), Math.min(bounds.length - 1, used.at(-1) + 1)] : [8, 20];
  const rows = high - low + 1;
  Object.assign(canvas, { width: columns, height: rows });
  const context = canvas.getContext("2d");
  const style = getComputedStyle(canvas);
  context.fillStyle = style.getPropertyValue("--raised");
  context.fillRect(0, 0, columns, rows);
  context.fillStyle = style.color;
  const peak = Math.max(1, ...counts.flatMap(([, all]) => all));
  for (const [column, all] of counts) {
    for (let row = low; row <= high; row++) {
      if (!all[row]) continue;
      // A single slow operation among thousands must be visible.
      context.globalAlpha = 0.25 + (0.75 * Math.log(all[row] + 1)) / Math.log(peak + 1);
      context.fillRect(column - first, high - row, 1, 1);
    }
  }
  if (cursor !== null) {
    context.globalAlpha = 0.35;
    context.fillStyle = getComputedStyle(document.body).color;
    context.fillRect(cursor - first, 0, 1, rows);
  }
  const label = (row) => el("span", {}, `${millis(bounds[row])} ms`);
  yAxis.replaceChildren(label(high), label(Math.round((low + high) / 2)), label(low));
  const ticks = [0, 1, 2, 3, 4].map((nth) => clock((first + ((columns - 1) * nth) / 4) * span));
  xAxis.replaceChildren(...ticks.map((mark) => el("span", {}, mark)));
  const [, all] = counts.find(([column]) => column === cursor) ?? [];
  readout.textContent = cursor === null ? "" : `${timeWithSeconds(cursor * span)}: ${all ? describeQuantiles(all, bounds, span) : "none"}`;
}

/// Describes the rate and the latency quantiles of one column. Each quantile is rounded up to the upper bound of its row.
function describeQuantiles(all, bounds, span) {
  const sum = all.reduce((one, other) => one + other, 0);
  const quantile = (part) => {
    let left = Math.ceil(sum * part);
    return millis(bounds[all.findIndex((count) => (left -= count) <= 0)]);
  };
  return `${number(sum / span)} a second, half within ${quantile(0.5)} ms, 99 % within ${quantile(0.99)} ms, the slowest within ${quantile(1)} ms`;
}
