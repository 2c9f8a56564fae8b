// The state of the cluster at a glance: its leader, its problems, its speed.

import { PROTOCOLS, KINDS, bytes, count, el, millis, number, rate, show, table } from "/dashboard/page.js";

export function overview(cluster) {
  const { members, findings, operations } = cluster;
  const there = members.filter((member) => !member.error).length;
  const lead = cluster.leader ? `Node ${cluster.leader} leads` : "There is no leader";
  const grave = findings.some((one) => one.severity === "critical");
  show(
    el("h1", {}, findings.length === 0 ? `${lead}, and all is well.` : grave ? `${lead}. Clients are affected.` : `${lead}. ${count(findings.length, "warning")}.`),
    el("p", { class: "quiet" },
      `${there} of ${count(members.length, "member")} respond · epoch ${number(cluster.epoch)} · `,
      `batch ${number(cluster.commit)} · cluster ${(cluster.cluster ?? "").slice(0, 8)}`),
    el("ul", { class: "findings", "aria-label": "Problems" }, findings.map(finding)),
    el("h2", {}, "Operations"), pace(cluster), speeds(operations),
    el("h2", {}, "Members"), people(cluster),
    el("h2", {}, "Checkpoints"), checkpoints(cluster),
  );
}

const finding = ({ severity, message, remedy }) => el("li", { class: severity }, el("b", {}, message), el("p", {}, remedy));

/// Operations per second over the last minutes.
function pace({ throughput_history: past, operations }) {
  const now = operations.reduce((sum, one) => sum + one.rate, 0);
  const most = Math.max(...past, 1);
  const points = past.map((value, at) => `${at},${(39 - (38 * value) / most).toFixed(1)}`);
  const width = Math.max(past.length - 1, 1);
  return el("div", { class: "pace" },
    el("dl", {},
      el("div", {}, el("dt", {}, "now"), el("dd", {}, rate(now), el("small", {}, " a second"))),
      el("div", {}, el("dt", {}, `most in ${count(Math.ceil(past.length / 60), "minute")}`), el("dd", {}, number(most === 1 && !Math.max(...past, 0) ? 0 : most)))),
    el("svg", { class: "spark", viewBox: `0 0 ${width} 40`, preserveAspectRatio: "none", role: "img", "aria-label": "Operations a second over the last minutes" },
      el("path", { d: `M0,40L${points.join("L")}L${width},40Z` }), el("polyline", { points: points.join(" ") })));
}

function speeds(operations) {
  if (operations.length === 0) return el("p", { class: "note" }, "No client requests in the last ten seconds.");
  const time = (key) => (one) => millis(one[key]);
  return [
    table("Operations by protocol", [
      ["protocol", (one) => PROTOCOLS[one.source] ?? one.source],
      ["operation", (one) => KINDS[one.op] ?? one.op],
      ["ops/s", (one) => rate(one.rate), "number"],
      ["p50, ms", time("p50"), "number"],
      ["p99, ms", time("p99"), "number"],
      ["p99.9, ms", time("p999"), "number"],
      ["max, ms", time("max"), "number"],
    ], [...operations].sort((one, other) => (one.source === "closed") - (other.source === "closed"))),
    el("p", { class: "note" }, "Of the last ten seconds, over all members, from a request’s arrival to its reply."),
  ];
}

function people({ members }) {
  const quiet = (text) => el("span", { class: "quiet" }, text);
  const told = (tell) => (one) => (one.error ? quiet("–") : tell(one));
  return table("Members", [
    ["node", (one) => [el("span", { class: "narrow" }, "node "), number(one.id)]],
    ["role", (one) => (one.error ? ["unreachable", "bad"] : one.role)],
    ["peer address", (one) => one.address || quiet("none"), "long"],
    ["version", told((one) => one.version)],
    ["ops/s", told((one) => rate(one.rate)), "number"],
    ["batches behind", told((one) => number(one.lag)), "number"],
    ["data", told((one) => bytes(one.disk.state_bytes)), "number"],
    ["disk", told((one) => el("span", {}, `${bytes(one.disk.used_bytes)} of ${bytes(one.disk.limit_bytes)}`, usageBar(one.disk.used_bytes, one.disk.limit_bytes))), "number long"],
  ], members, (one) => ({ class: one.role === "leader" ? "leader" : null }));
}

/// Unreachable members and older releases report nothing about checkpoints.
function checkpoints({ members }) {
  const told = (tell) => (one) => (one.checkpoint ? tell(one.checkpoint) : el("span", { class: "quiet" }, "–"));
  const running = ({ running_bytes: total, running_done_bytes: done }) =>
    total ? el("span", {}, `${bytes(done)} of ${bytes(total)}`, usageBar(done, total)) : "none";
  return table("Checkpoints", [
    ["node", (one) => [el("span", { class: "narrow" }, "node "), number(one.id)]],
    ["changed since the last", told((now) => bytes(now.changed_bytes)), "number"],
    ["pages not in memory", told((now) => number(now.disk_only_leaves)), "number"],
    ["being written", told(running), "number long"],
  ], members);
}

/// A bar that shows how much of the space is used.
function usageBar(used, total) {
  const part = Math.min(1, used / Math.max(total, 1)) * 100;
  return el("svg", { class: "bar", viewBox: "0 0 100 10", preserveAspectRatio: "none", "aria-hidden": "true" },
    el("rect", { class: "all", width: 100, height: 10 }), el("rect", { class: "part", width: part.toFixed(1), height: 10 }));
}
