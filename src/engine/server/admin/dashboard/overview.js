// The state of the cluster at a glance: its leader, its problems, its speed.

import { PROTOCOLS, KINDS, bytes, count, el, millis, number, rate, show, table } from "/dashboard/page.js";

export function overview(cluster) {
  const { members, findings, operations } = cluster;
  const reachable = members.filter((member) => !member.error).length;
  const headline = cluster.leader ? `Node ${cluster.leader} leads` : "There is no leader";
  const isCritical = findings.some((item) => item.severity === "critical");
  show(
    el("h1", {}, findings.length === 0 ? `${headline}, and all is well.` : isCritical ? `${headline}. Clients are affected.` : `${headline}. ${count(findings.length, "warning")}.`),
    el("p", { class: "quiet" },
      `${reachable} of ${count(members.length, "member")} respond · epoch ${number(cluster.epoch)} · `,
      `batch ${number(cluster.commit)} · cluster ${(cluster.cluster ?? "").slice(0, 8)}`,
      cluster.leader_change ? ` · elected because ${cluster.leader_change}` : ""),
    el("ul", { class: "findings", "aria-label": "Problems" }, findings.map(finding)),
    el("h2", {}, "Operations"), throughput(cluster), latencyTable(operations),
    el("h2", {}, "Members"), memberTable(cluster),
    el("h2", {}, "Checkpoints"), checkpoints(cluster),
  );
}

const finding = ({ severity, message, remedy }) => el("li", { class: severity }, el("b", {}, message), el("p", {}, remedy));

/// Operations per second over the last minutes.
function throughput({ throughput_history: history, operations }) {
  const now = operations.reduce((sum, item) => sum + item.rate, 0);
  const peak = Math.max(...history, 1);
  const points = history.map((value, at) => `${at},${(39 - (38 * value) / peak).toFixed(1)}`);
  const width = Math.max(history.length - 1, 1);
  return el("div", { class: "pace" },
    el("dl", {},
      el("div", {}, el("dt", {}, "now"), el("dd", {}, rate(now), el("small", {}, " a second"))),
      el("div", {}, el("dt", {}, `most in ${count(Math.ceil(history.length / 60), "minute")}`), el("dd", {}, number(peak === 1 && !Math.max(...history, 0) ? 0 : peak)))),
    el("svg", { class: "spark", viewBox: `0 0 ${width} 40`, preserveAspectRatio: "none", role: "img", "aria-label": "Operations a second over the last minutes" },
      el("path", { d: `M0,40L${points.join("L")}L${width},40Z` }), el("polyline", { points: points.join(" ") })));
}

function latencyTable(operations) {
  if (operations.length === 0) return el("p", { class: "note" }, "No client requests in the last ten seconds.");
  const time = (key) => (item) => millis(item[key]);
  return [
    table("Operations by protocol", [
      ["protocol", (item) => PROTOCOLS[item.source] ?? item.source],
      ["operation", (item) => KINDS[item.op] ?? item.op],
      ["ops/s", (item) => rate(item.rate), "number"],
      ["p50, ms", time("p50"), "number"],
      ["p99, ms", time("p99"), "number"],
      ["p99.9, ms", time("p999"), "number"],
      ["max, ms", time("max"), "number"],
    ], [...operations].sort((item, otherItem) => (item.source === "closed") - (otherItem.source === "closed"))),
    el("p", { class: "note" }, "Of the last ten seconds, over all members, from a request’s arrival to its reply."),
  ];
}

function memberTable({ members }) {
  const quiet = (text) => el("span", { class: "quiet" }, text);
  const ifAvailable = (render) => (item) => (item.error ? quiet("–") : render(item));
  return table("Members", [
    ["node", (item) => [el("span", { class: "narrow" }, "node "), number(item.id)]],
    ["role", (item) => (item.error ? ["unreachable", "bad"] : item.role)],
    ["peer address", (item) => item.address || quiet("none"), "long"],
    ["version", ifAvailable((item) => item.version)],
    ["ops/s", ifAvailable((item) => rate(item.rate)), "number"],
    ["batches behind", ifAvailable((item) => number(item.lag)), "number"],
    ["data", ifAvailable((item) => bytes(item.disk.state_bytes)), "number"],
    ["disk", ifAvailable((item) => el("span", {}, `${bytes(item.disk.used_bytes)} of ${bytes(item.disk.limit_bytes)}`, usageBar(item.disk.used_bytes, item.disk.limit_bytes))), "number long"],
  ], members, (item) => ({ class: item.role === "leader" ? "leader" : null }));
}

/// Shows each member's checkpoint progress. Unreachable members and older releases report none.
function checkpoints({ members }) {
  const ifAvailable = (render) => (item) => (item.checkpoint ? render(item.checkpoint) : el("span", { class: "quiet" }, "–"));
  const running = ({ running_bytes: total, running_done_bytes: done }) =>
    total ? el("span", {}, `${bytes(done)} of ${bytes(total)}`, usageBar(done, total)) : "none";
  return table("Checkpoints", [
    ["node", (item) => [el("span", { class: "narrow" }, "node "), number(item.id)]],
    ["changed since the last", ifAvailable((now) => bytes(now.changed_bytes)), "number"],
    ["pages not in memory", ifAvailable((now) => number(now.disk_only_leaves)), "number"],
    ["being written", ifAvailable(running), "number long"],
  ], members);
}

/// A bar that shows how much of the space is used.
function usageBar(used, total) {
  const part = Math.min(1, used / Math.max(total, 1)) * 100;
  return el("svg", { class: "bar", viewBox: "0 0 100 10", preserveAspectRatio: "none", "aria-hidden": "true" },
    el("rect", { class: "all", width: 100, height: 10 }), el("rect", { class: "part", width: part.toFixed(1), height: 10 }));
}
