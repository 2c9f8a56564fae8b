// A live move from etcd: both systems side by side, the lag, the verification, and the next step.

import { nextStep, seal } from "/dashboard/steps.js";
import { request, bytes, count, el, number, show, table } from "/dashboard/page.js";

const HEADLINES = {
  none: "No move is in progress.",
  loading: "etcd leads, and quorate loads its data.",
  following: "etcd leads, and quorate follows.",
  fencing: "quorate is taking over. Writes wait.",
  leading: "quorate leads, and etcd follows.",
  returning: "etcd is taking over. Writes wait.",
};
/// The sign and the word for each health colour, for readers who cannot distinguish the colours.
const HEALTH = { green: ["✓", "In sync"], yellow: ["!", "Not in sync"], red: ["✕", "Failed"] };
const LOAD_STEPS = {
  clearing: "Removing the old copy", downloading: "Downloading a snapshot", replicating: "Replicating the snapshot",
};
const EXAMPLE_CONFIG = `move-from = "etcd"
move-servers = [
  "http://10.0.0.1:2379",
  "http://10.0.0.2:2379",
  "http://10.0.0.3:2379",
]`;

/// The leader's last report. It stays on the page during an election.
let report = null;
let differences = [];
let isLoading = false;

export async function move(cluster, path, query, hasNavigated) {
  if (isLoading && !hasNavigated) return;
  isLoading = true;
  const address = location.hash;
  let failure = null;
  try {
    report = await request("/move");
    differences = cluster.permissions.read && report.compare?.differences ? (await request("/move/data")).differences : [];
  } catch (cause) {
    failure = cause.message;
  }
  isLoading = false;
  if (location.hash !== address) return;
  const stale = failure && el("p", { class: "bad", role: "status" }, `This page is out of date: ${failure}.`);
  if (!report) return show(el("h1", {}, "Move"), stale);
  if (!report.phase) return show(el("h1", {}, "Move"), stale, introduction());
  const hasStarted = report.phase !== "none";
  const hasCopy = hasStarted && report.phase !== "loading";
  // The sections keep their places, so that the focus stays on a button when another section appears.
  const section = (...children) => el("section", {}, children);
  show(
    el("h1", {}, isClosed(report) ? "quorate leads, and rollback is no longer possible." : HEADLINES[report.phase]),
    section(stale, hasStarted ? [healthLine(report), problems(report), sides(report)]
      : el("p", { class: "quiet" }, "This cluster is configured for a move from etcd.")),
    section(report.load && loading(report.load)),
    section(nextStep(report, cluster.permissions, !failure)),
    section(report.command && lastCommand(report.command)),
    section(hasCopy && !isClosed(report) && lag(report)),
    section(hasStarted && members(report)),
    section(hasCopy && comparison(report.compare, cluster.permissions)),
    section(report.rollback && seal(cluster.permissions)),
  );
}

const isClosed = (report) => report.rollback?.possible === false;
const code = (text) => el("code", { class: "flag" }, text);
const age = (seconds) => (seconds < 120 ? `${number(seconds)}\u00a0s` : `${number(Math.floor(seconds / 60))}\u00a0min`);
const facts = (all) =>
  el("dl", { class: "facts" }, all.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))));

function introduction() {
  return el("section", { class: "prose" },
    el("p", {}, "A new quorate cluster can follow a running etcd, verify that it holds the same data, and take over. ",
      "Writes pause for less than a second, and you can roll back."),
    el("h2", {}, "How to begin"),
    el("p", {}, "This cluster is not configured for a move. Add these keys to the configuration of every node, ",
      "with the client URLs of all etcd members:"),
    el("pre", { tabindex: "0" }, EXAMPLE_CONFIG),
    el("p", { class: "note" }, "If etcd uses TLS, also set ", code("move-tls-ca"), ", ", code("move-tls-cert"), " and ",
      code("move-tls-key"), ". If it has users, set ", code("move-user"), "."),
    el("p", {}, "Restart the nodes. Then start the move on this page, or with ", code("quorate move start"), ". ",
      code("docs/from-etcd.md"), " describes each step."));
}

function healthLine(report) {
  const { health, verification, phase } = report;
  const [sign, word] = HEALTH[health];
  const message = isClosed(report) ? `Rollback is no longer possible: ${report.rollback.reason}.`
    : phase === "loading" ? "Clients cannot read the copy until it is complete."
      : !verification ? "The data of both systems has not been verified yet."
        : !verification.equal ? `Verification failed ${age(verification.age_s)} ago: ${verification.failure}.`
          : `Both systems were verified as equal ${age(verification.age_s)} ago, at revision ${number(verification.revision)}.`;
  return el("p", { class: `verdict ${health}` },
    el("b", {}, el("span", { "aria-hidden": "true" }, `${sign} `), `${word}.`), ` ${message}`);
}

function problems({ alarm, errors }) {
  return el("ul", { class: "findings", "aria-label": "Problems" },
    alarm && el("li", { class: "warning" }, el("b", {}, "Alarm"), `: ${alarm}.`),
    errors.split("\n").filter(Boolean).map((line) => el("li", { class: "warning" }, el("b", {}, "Problem"), " with ", line)));
}

/// The two systems, and an arrow from the one that leads to the one that follows.
function sides(report) {
  const { primary, phase, lag } = report;
  const reachable = report.members.filter((item) => !item.error);
  const maximum = (key, render) => (reachable.length ? render(Math.max(...reachable.map((item) => item[key]))) : "unknown");
  const isCounted = reachable.length > 0 && reachable.every((item) => item.watches !== null);
  const side = (name, isLeader, role, all) => el("div", { class: isLeader ? "side leads" : "side" },
    el("h2", {}, name, el("span", {}, isLeader ? "leads" : primary === "none" ? "waits" : role)), facts(all));
  const flows = primary !== "none" && !isClosed(report);
  const [label, line] = !flows ? ["No changes are copied", "M2,12H22M42,12H62M28,4V20M36,4V20"]
    : primary === "etcd" ? ["Changes go from etcd to quorate", "M2,12H62M52,3L62,12L52,21"]
      : ["Changes go from quorate to etcd", "M2,12H62M12,3L2,12L12,21"];
  const message = !flows ? "stopped" : phase === "loading" ? "snapshot"
    : lag.ms === null ? "lag unknown" : `${number(lag.ms)} ms behind`;
  return el("div", { class: "sides" },
    side("etcd", primary === "etcd", isClosed(report) ? "left behind" : "follows", [
      ["revision", maximum("revision", number)],
      ["reachable members", `${reachable.length} of ${report.members.length}`],
      ["other clients’ watches", isCounted ? number(reachable.reduce((sum, item) => sum + item.watches, 0)) : "unknown"],
      ["data file", maximum("bytes", bytes)],
    ]),
    el("p", { class: flows ? "flow" : "flow stopped" },
      el("svg", { viewBox: "0 0 64 24", role: "img", "aria-label": label }, el("path", { d: line })), message),
    side("quorate", primary === "quorate", phase === "loading" ? "loads" : "follows", [
      ["revision", number(report.revision)], ["keys", number(report.keys)],
      ["leases", number(report.leases)], ["data", bytes(report.bytes)],
    ]));
}

function loading({ step, bytes: done, total }) {
  return [
    el("h2", {}, "Loading"),
    el("p", {}, LOAD_STEPS[step] ?? "Preparing", total ? `: ${bytes(done)} of ${bytes(total)}.` : "."),
    el("progress", { max: total || 1, value: done, "aria-label": "Progress of this part of the load" }),
  ];
}

/// The steps of the running command, or of the last one.
function lastCommand({ steps, notes, done, error, pause_ms: pause }) {
  if (done && !error && steps.length + notes.length === 0) return null;
  const isRehearsal = steps.some(({ name }) => name.includes("in place of the fence"));
  const result = pause === null ? "Done." : `${isRehearsal ? "Predicted" : "Done"}: no writes for ${number(pause)} ms.`;
  const took = (ms) => `${ms < 100 ? ms.toFixed(1) : number(ms)} ms`;
  return [
    el("h2", {}, done ? "The last step" : "The current step"),
    el("ol", { class: "steps" }, steps.map(({ name, ms }) => el("li", {}, el("span", {}, name), el("span", {}, took(ms))))),
    notes.map((text) => el("p", { class: "note" }, text)),
    error ? error.split("\n").map((line) => el("p", { class: "bad" }, `Not done: ${line}.`))
      : el("p", {}, done ? result : "In progress."),
  ];
}

/// Draws the replication lag, with one sample per second. The line has a gap where the lag is unknown.
function lag({ lag: { ms, revisions, history } }) {
  const maximum = Math.max(0, ...history);
  const [top, width] = [Math.max(maximum, 10), Math.max(history.length - 1, 1)];
  const runs = [[]];
  history.forEach((value, at) => (value === null ? runs.push([]) : runs.at(-1).push([at, (39 - (38 * value) / top).toFixed(1)])));
  const drawn = runs.filter((run) => run.length).map((run) => [
    el("path", { d: `M${run[0][0]},40L${run.join("L")}L${run.at(-1)[0]},40Z` }), el("polyline", { points: run.join(" ") }),
  ]);
  const label = `The lag over the last ${age(history.length)}: at most ${number(maximum)} ms`;
  const now = ms === null ? "unknown" : `${number(ms)} ms now`;
  return el("div", { class: "lag" },
    el("h2", {}, "Lag", el("span", { class: "quiet" }, ` – ${now}`, revisions ? `, ${count(revisions, "revision")}` : "")),
    el("div", { class: "up" }, el("span", {}, `${number(top)} ms`), el("span", {}, "0")),
    el("svg", { class: "spark", viewBox: `0 0 ${width} 40`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      drawn),
    el("div", { class: "along" }, el("span", {}, `${age(history.length)} ago`), el("span", {}, "now")));
}

function members({ members }) {
  const ifAvailable = (render) => (item) => (item.error ? "–" : render(item));
  const clients = (key) => ifAvailable((item) => (item[key] === null ? "unknown" : number(item[key])));
  return [
    el("h2", {}, "etcd’s members and their clients"),
    table("etcd’s members", [
      ["member", (item) => item.url, "wraps"],
      ["role", (item) => (item.error ? [`unreachable: ${item.error}`, "bad long"] : item.is_leader ? "leader" : "follower"), "wraps"],
      ["version", ifAvailable((item) => item.version)],
      ["revision", ifAvailable((item) => number(item.revision)), "number"],
      ["watches", clients("watches"), "number"],
      ["keep-alive streams", clients("keep_alives"), "number long"],
    ], members),
    el("p", { class: "note" }, "The counts come from etcd’s metrics, and omit quorate’s own watch. ",
      "Clients that only read and write are not counted."),
  ];
}

function comparison({ one_in: oneIn, reads, skipped, differences: differing }, permissions) {
  const title = el("h2", {}, "Compared reads");
  if (!oneIn && !reads) {
    const command = code("quorate move compare --one-in 100");
    return [title, el("p", { class: "quiet" }, "None. ", command, " sends a sample of the reads to both systems.")];
  }
  const response = (name) => (item) => {
    const { revision, count: keys, more, record } = item[name];
    const found = record ? [
      el("span", { class: "code" }, `${record.key} = ${record.value}`),
      el("p", { class: "note" }, `created at ${number(record.create_revision)}, changed at ${number(record.mod_revision)}, `,
        `version ${number(record.version)}, lease ${record.lease}`),
    ] : "no further key";
    return el("div", {}, found,
      el("p", { class: "note" }, `revision ${number(revision)}, ${count(keys, "key")}`, more && ", truncated"));
  };
  return [
    title,
    facts([
      ["sample", !oneIn ? "stopped" : oneIn === 1 ? "every read" : `1 of ${number(oneIn)} reads`],
      ["compared", number(reads)], ["skipped", number(skipped)],
      ["different", el("span", { class: differing ? "bad" : null }, differing ? `✕ ${number(differing)}` : "0")],
    ]),
    differing > 0 && !permissions.read && el("p", { class: "note" }, "The differences are shown to users who may read all data."),
    differences.length > 0 && table("The newest differences", [
      ["read", (item) => el("span", { class: "code" }, item.key, item.end && ` to ${item.end}`), "wraps"],
      ["time", (item) => new Date(item.wall_ms).toLocaleString([], { hourCycle: "h23" }), "whole"],
      ["etcd’s response", response("etcd"), "wraps whole"],
      ["quorate’s response", response("quorate"), "wraps whole"],
    ], [...differences].reverse()),
  ];
}
