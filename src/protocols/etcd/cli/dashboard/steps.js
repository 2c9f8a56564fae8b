// The buttons of the page "Move". Each step that changes something is first explained.

import { sendCommand, confirmChange } from "/dashboard/dialog.js";
import { request, el, number } from "/dashboard/page.js";

/// The flags that override a blocker, and what the user confirms with each. A blocker's text names its flag.
const OVERRIDES = [
  ["ignore-clients", "Switch although clients may be left on etcd. etcd will reject their reads and writes."],
  ["port-closed", "I have closed etcd’s client port to everything but this cluster."],
  ["no-root-cert", "No other client of etcd has a certificate with the common name “root”."],
];
/// Milliseconds between two polls of a running step.
const POLL_INTERVAL_MS = 200;

const overrides = (blocker, [flag]) => blocker.includes(`--${flag}`);
const isFatal = (blocker) => !OVERRIDES.some((override) => overrides(blocker, override));

/// Why a step without a dialog was rejected.
let rejection = null;

/// Shows the next step of the move with its buttons. `isCurrent` is false if `report` is out of date.
export function nextStep(report, permissions, isCurrent) {
  const { next, phase, verification, rollback } = report;
  const isIdle = isCurrent && report.command?.done !== false;
  const isUsed = phase === "none" && report.revision > 1;
  const blockers = isUsed ? ["this cluster has data of its own. After a move, remove the `move-*` keys"] : next.blockers;
  const button = (text, action, reasons = [], kind = null) =>
    el("button", { class: kind, onclick: action, disabled: !isIdle || reasons.some(isFatal) }, text);
  const [paragraph, buttons] = {
    start: () => ["Start the move: load etcd’s data, and follow it.", [
      button("Start…", () => start(false), blockers, "go"), button("Check", () => begin("check")),
    ]],
    switch: () => ["Move the clients to quorate, then switch. A rehearsal predicts the pause, and stops no writes.", [
      button("Switch…", () => confirmSwitch(blockers), blockers, "go"), button("Rehearse", () => begin("rehearse"), blockers),
      verification?.equal === false && button("Load again…", () => start(true)),
    ]],
    finish: () => [rollback.possible ? "Finish the move when you no longer need a rollback." : "Finish the move.", [
      button("Finish…", () => finish(permissions), blockers, "go"), button("Back…", back, rollback.blockers),
    ]],
  }[next.step]?.() ?? ["Wait for this phase to end.", []];
  const reason = (name) => (text) => el("li", { class: "warning" },
    el("b", {}, isFatal(text) ? `${name} is not possible:` : `${name} needs your confirmation:`), " ", withCode(text), ".");
  return [
    el("h2", {}, "Next step"),
    el("p", {}, paragraph),
    permissions.operate ? el("p", { class: "acts" }, buttons)
      : el("p", { class: "note" }, "This dashboard is read-only. Use ", el("code", { class: "flag" }, "quorate move"),
        ", or see ", el("a", { href: "#/operate" }, "Operate"), " for the permissions."),
    rejection && el("p", { class: "bad", role: "status" }, `Not done: ${rejection}.`),
    el("ul", { class: "findings", "aria-label": "Blockers" },
      blockers.map(reason(next.step === "start" ? "Start" : "Switch")), rollback?.blockers.map(reason("Back"))),
  ];
}

/// Shows text between backticks as code.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

/// Starts a step that changes nothing. The page shows its result.
async function begin(step) {
  rejection = await sendCommand("POST", `/move/${step}`).then(() => null, (error) => error.message);
}

/// Starts a step, and returns its record when it is done.
async function runStep(target) {
  rejection = null;
  const unknown = (error) => Object.assign(new Error(`${error}. The page shows what has taken effect`), { isUnknown: true });
  const accepted = await sendCommand("POST", `/move/${target}`);
  if (!accepted) throw unknown("the leader has not responded");
  for (;;) {
    const report = await request("/move").catch(() => null);
    if (report?.command?.id !== accepted.command) throw unknown("the leader has changed, or does not respond");
    if (report.command.error) throw new Error(report.command.error.split("\n").join("; "));
    if (report.command.done) return report.command;
    await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
  }
}

/// Explains how to remove the seal, the password that locks other clients out of etcd. Returns an empty list if there is no seal,
/// or if this user may not read the password.
async function sealHelp(permissions) {
  const user = permissions.read && (await request("/move/data").catch(() => null))?.seal;
  return user ? ["etcd is sealed by a password. Keep this command, which removes the seal by hand: ",
    el("code", {}, `etcdctl --user ${user} auth disable`)] : [];
}

export function seal(permissions) {
  const reveal = async () => {
    const paragraph = await sealHelp(permissions);
    confirmChange("The seal’s password", [paragraph.length ? paragraph : "There is none, because etcd has users of its own."]);
  };
  return [
    el("h2", {}, "The seal"),
    el("p", {}, "Unless etcd has users of its own, a password keeps other clients out of it. ",
      "Store that password elsewhere: you need it to open etcd if this cluster is lost."),
    permissions.read ? el("p", {}, el("button", { onclick: reveal }, "Show the password"))
      : el("p", { class: "note" }, "The password is shown to users who may read all data."),
  ];
}

function start(isReload) {
  confirmChange(isReload ? "Load etcd’s data again?" : "Start the move?", [
    isReload && "This cluster discards its copy. Its clients can neither read nor write until the new copy is complete.",
    "This cluster downloads a snapshot of etcd, and then follows its changes. etcd serves its clients as before.",
  ], isReload ? "Load again" : "Start the move", async () => {
    await runStep(isReload ? "start?reload" : "start");
    return "The load has begun.";
  });
}

function confirmSwitch(blockers) {
  const needed = OVERRIDES.filter((override) => blockers.some((blocker) => overrides(blocker, override)));
  confirmChange("Fence etcd, and let quorate lead?", [
    "Writes wait while quorate takes over, for less than a second. If the switch takes longer, it is undone.",
    "Afterwards etcd follows quorate, so you can go back until you finish the move.",
    ...needed.map(([flag, paragraph]) => el("label", { class: "consent" }, el("input", { type: "checkbox", name: flag }), paragraph)),
  ], "Switch to quorate", async () => {
    const done = await runStep(`switch?${needed.map(([flag]) => flag).join("&")}`);
    return `quorate leads. There were no writes for ${number(done.pause_ms)} ms. See “The seal” on this page.`;
  });
}

function back() {
  confirmChange("Let etcd lead again?", [
    "Writes wait until etcd has all changes, usually for less than a second. Then etcd is open to its clients again.",
    "Clients can stay on quorate, which passes their writes to etcd. You can switch again later.",
  ], "Go back to etcd", async () => `etcd leads. There were no writes for ${number((await runStep("back")).pause_ms)} ms.`);
}

async function finish(permissions) {
  const paragraph = await sealHelp(permissions);
  confirmChange("End the move?", [
    "This cannot be undone. quorate stops sending its changes to etcd, and leaves etcd fenced.",
    paragraph.length > 0 && paragraph,
  ], "Finish the move", async () => {
    await runStep("finish");
    return "The move is over. Shut etcd down, and remove the move-* keys from the configuration.";
  });
}
