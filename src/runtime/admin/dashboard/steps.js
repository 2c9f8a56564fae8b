// The buttons of the page "Move". Each step that changes something is first explained.

import { order, propose } from "/dashboard/dialog.js";
import { ask, el, number } from "/dashboard/page.js";

/// The flags that override a blocker, and what the user confirms with each. A blocker's text names its flag.
const OVERRIDES = [
  ["ignore-clients", "Switch although clients may be left on etcd. etcd will reject their reads and writes."],
  ["port-closed", "I have closed etcd’s client port to everything but this cluster."],
];
/// Milliseconds between two looks at a running step.
const LOOK = 200;

const overrides = (blocker, [flag]) => blocker.includes(`--${flag}`);
const isFirm = (blocker) => !OVERRIDES.some((one) => overrides(blocker, one));

/// Why a step without a dialog was refused.
let refusal = null;

/// `isCurrent` is false if the report is an old one.
export function nextStep(report, may, isCurrent) {
  const { next, phase, verification, rollback } = report;
  const isFree = isCurrent && report.command?.done !== false;
  const isUsed = phase === "none" && report.revision > 1;
  const blockers = isUsed ? ["this cluster has data of its own. After a move, remove the `move-*` keys"] : next.blockers;
  const button = (text, act, reasons = [], kind = null) =>
    el("button", { class: kind, onclick: act, disabled: !isFree || reasons.some(isFirm) }, text);
  const [words, buttons] = {
    start: () => ["Start the move: load etcd’s data, and follow it.", [
      button("Start…", () => start(false), blockers, "go"), button("Check", () => begin("check")),
    ]],
    switch: () => ["Move the clients to quorate, then switch. A rehearsal predicts the pause, and stops no writes.", [
      button("Switch…", () => takeOver(blockers), blockers, "go"), button("Rehearse", () => begin("rehearse"), blockers),
      verification?.equal === false && button("Load again…", () => start(true)),
    ]],
    finish: () => [rollback.possible ? "Finish the move when you no longer need a rollback." : "Finish the move.", [
      button("Finish…", () => finish(may), blockers, "go"), button("Back…", back, rollback.blockers),
    ]],
  }[next.step]?.() ?? ["Wait for this phase to end.", []];
  const reason = (name) => (text) => el("li", { class: "warning" },
    el("b", {}, isFirm(text) ? `${name} is not possible:` : `${name} needs your confirmation:`), " ", withCode(text), ".");
  return [
    el("h2", {}, "Next step"),
    el("p", {}, words),
    may.operate ? el("p", { class: "acts" }, buttons)
      : el("p", { class: "note" }, "This dashboard is read-only. Use ", el("code", { class: "flag" }, "quorate move"),
        ", or see ", el("a", { href: "#/operate" }, "Operate"), " for the permissions."),
    refusal && el("p", { class: "bad", role: "status" }, `Not done: ${refusal}.`),
    el("ul", { class: "findings", "aria-label": "Blockers" },
      blockers.map(reason(next.step === "start" ? "Start" : "Switch")), rollback?.blockers.map(reason("Back"))),
  ];
}

/// Shows text between backticks as code.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

/// Orders a step that changes nothing. The page shows its result.
async function begin(step) {
  refusal = await order("POST", `/move/${step}`).then(() => null, (why) => why.message);
}

/// Orders a step, and returns its record when it is done.
async function carryOut(target) {
  refusal = null;
  const unknown = (why) => Object.assign(new Error(`${why}. The page shows what has taken effect`), { isUnknown: true });
  const accepted = await order("POST", `/move/${target}`);
  if (!accepted) throw unknown("the leader has not responded");
  for (;;) {
    const report = await ask("/move").catch(() => null);
    if (report?.command?.id !== accepted.command) throw unknown("the leader has changed, or does not respond");
    if (report.command.error) throw new Error(report.command.error.split("\n").join("; "));
    if (report.command.done) return report.command;
    await new Promise((done) => setTimeout(done, LOOK));
  }
}

/// Explains how to remove the seal. Empty if there is none, or if this user may not read its password.
async function sealWords(may) {
  const user = may.read && (await ask("/move/data").catch(() => null))?.seal;
  return user ? ["etcd is sealed by a password. Keep this command, which removes the seal by hand: ",
    el("code", {}, `etcdctl --user ${user} auth disable`)] : [];
}

export function seal(may) {
  const reveal = async () => {
    const words = await sealWords(may);
    propose("The seal’s password", [words.length ? words : "There is none, because etcd has users of its own."]);
  };
  return [
    el("h2", {}, "The seal"),
    el("p", {}, "Unless etcd has users of its own, a password keeps other clients out of it. ",
      "Store that password elsewhere: you need it to open etcd if this cluster is lost."),
    may.read ? el("p", {}, el("button", { onclick: reveal }, "Show the password"))
      : el("p", { class: "note" }, "The password is shown to users who may read all data."),
  ];
}

function start(isAgain) {
  propose(isAgain ? "Load etcd’s data again?" : "Start the move?", [
    isAgain && "This cluster discards its copy. Its clients can neither read nor write until the new copy is complete.",
    "This cluster downloads a snapshot of etcd, and then follows its changes. etcd serves its clients as before.",
  ], isAgain ? "Load again" : "Start the move", async () => {
    await carryOut(isAgain ? "start?reload" : "start");
    return "The load has begun.";
  });
}

function takeOver(blockers) {
  const needed = OVERRIDES.filter((one) => blockers.some((blocker) => overrides(blocker, one)));
  propose("Fence etcd, and let quorate lead?", [
    "Writes wait while quorate takes over, for less than a second. If the switch takes longer, it is undone.",
    "Afterwards etcd follows quorate, so you can go back until you finish the move.",
    ...needed.map(([flag, words]) => el("label", { class: "consent" }, el("input", { type: "checkbox", name: flag }), words)),
  ], "Switch to quorate", async () => {
    const done = await carryOut(`switch?${needed.map(([flag]) => flag).join("&")}`);
    return `quorate leads. There were no writes for ${number(done.pause_ms)} ms. See “The seal” on this page.`;
  });
}

function back() {
  propose("Let etcd lead again?", [
    "Writes wait until etcd has all changes, usually for less than a second. Then etcd is open to its clients again.",
    "Clients can stay on quorate, which passes their writes to etcd. You can switch again later.",
  ], "Go back to etcd", async () => `etcd leads. There were no writes for ${number((await carryOut("back")).pause_ms)} ms.`);
}

async function finish(may) {
  const words = await sealWords(may);
  propose("End the move?", [
    "This cannot be undone. quorate stops sending its changes to etcd, and leaves etcd fenced.",
    words.length > 0 && words,
  ], "Finish the move", async () => {
    await carryOut("finish");
    return "The move is over. Shut etcd down, and remove the move-* keys from the configuration.";
  });
}
