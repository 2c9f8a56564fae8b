// The leader, the members and the snapshots of the cluster. Each change is first explained, with its effect on the quorum.

import { order, propose } from "/dashboard/dialog.js";
import { bytes, count, el, number, show, table, token } from "/dashboard/page.js";

export function operate(cluster) {
  const { members, permissions: may, plan } = cluster;
  const voters = members.filter((one) => one.is_voter);
  const there = voters.filter((one) => !one.error);
  const quorum = { voters: voters.length, there: there.length };
  const lead = cluster.leader ? `Node ${cluster.leader} leads` : "There is no leader, so nothing can be changed";
  show(
    el("h1", {}, "Operate"),
    el("p", {}, `${lead}. ${bears(quorum, "")}`),
    may.operate || may.save ? null
      : may.needs_token ? el("p", { class: "note" }, "Changes need the admin token. Open the link that ", el("code", {}, "quorate dev"),
        " has printed, or ", el("code", {}, "/#token=TOKEN"), " with the content of the file admin-token in the node’s data directory.")
      : el("p", { class: "note" }, "This dashboard is read-only. To make changes, start the node with ",
        el("code", { class: "flag" }, "--admin-write"), ". If permissions are configured, you must also be listed in ", el("code", { class: "flag" }, "--admin-operators"), "."),
    plan?.length ? underWay(plan, may) : null,
    el("h2", {}, "Members"), people(cluster, quorum),
    may.operate ? joining(cluster, quorum) : null,
    el("h2", {}, "Snapshot"), snapshot(cluster),
  );
}

/// A member this many batches behind is not just busy with the newest ones.
const BEHIND = 100;

/// How many failures the voters tolerate, given how many answer.
function bears({ voters, there }, when) {
  const needed = Math.floor(voters / 2) + 1;
  const spare = there - needed;
  const begin = when ? `${when} each` : "Each";
  const needs = `${begin} write needs ${needed} of ${count(voters, "voter")}`;
  if (spare < 0) return `${needs}, and ${there} ${there === 1 ? "responds" : "respond"}: nothing can be written.`;
  return spare === 0 ? `${needs}: if one of them fails, nothing can be written.` : `${needs}: ${spare} may fail.`;
}

const under = "The change is in progress. This page shows the remaining steps.";

function people({ members, leader, permissions: may }, quorum) {
  const acts = (one) => {
    if (!may.operate) return null;
    const button = (text, act) => el("button", { onclick: act, "aria-label": `${text}: node ${one.id}` }, `${text}…`);
    return el("span", { class: "acts" },
      one.is_voter && !one.error && one.id !== leader ? button("Transfer leadership", () => transfer(one, leader)) : null,
      !one.is_voter ? button("Promote", () => promote(one, quorum)) : null,
      members.length > 1 ? button("Remove", () => remove(one, leader, quorum)) : null);
  };
  return table("Members", [
    ["node", (one) => [el("span", { class: "narrow" }, "node "), number(one.id)]],
    ["role", (one) => (one.error ? ["unreachable", "bad"] : one.role)],
    ["vote", (one) => (one.is_voter ? "yes" : "no")],
    ["peer address", (one) => one.address || "none", "long"],
    ["batches behind", (one) => (one.error ? "–" : number(one.lag)), "number"],
    ...(may.operate ? [["change", acts, "gap long"]] : []),
  ], members, (one) => ({ class: one.id === leader ? "leader" : null }));
}

function transfer({ id, lag }, leader) {
  propose(`Transfer leadership to node ${id}?`, [
    `Node ${leader ?? "that leads"} transfers leadership and becomes a follower. Writes pause briefly, and none is lost. ZooKeeper’s clients may have to connect again, and keep their sessions.`,
    "The quorum does not change.",
    lag > BEHIND && `Node ${id} is ${count(lag, "batch", "batches")} behind, and must catch up first.`,
  ], `Transfer to node ${id}`, async () => ((await order("POST", `/transfer?to=${id}`)) ? `Node ${id} is taking over.` : under));
}

function promote({ id, error }, { voters, there }) {
  propose(`Promote node ${id} to a voter?`, [
    "As a learner it only replicates the log. As a voter it also counts towards the quorum.",
    bears({ voters: voters + 1, there: there + (error ? 0 : 1) }, "From then on"),
  ], "Promote", async () => ((await order("POST", `/member/${id}?role=voter`)) ? `Node ${id} is a voter.` : under));
}

function remove({ id, is_voter: votes, error }, leader, { voters, there }) {
  propose(`Remove node ${id}?`, [
    `The node stops replicating, and its clients must move to another member. Stop its process afterwards. To rejoin, it needs a new data directory.`,
    id === leader && "It leads: writes wait until another member is elected. Transfer leadership first to avoid that.",
    votes ? bears({ voters: voters - 1, there: there - (error ? 0 : 1) }, "From then on") : "It has no vote: the quorum does not change.",
  ], `Remove node ${id}`, async () => ((await order("DELETE", `/member/${id}`)) ? `Node ${id} is no longer a member.` : under));
}

function joining({ cluster, members }, { voters, there }) {
  const free = Array.from({ length: 255 }, (_, at) => at + 1).find((id) => !members.some((one) => one.id === id));
  const go = (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    const [id, address, votes] = [Number(form.get("id")), form.get("address").trim(), form.get("votes") !== null];
    const path = `/member/${id}?role=${votes ? "voter" : "learner"}&address=${address}`;
    propose(`Add node ${id}?`, [
      `Node ${id} at ${address} receives the whole state first. Writes do not wait for it meanwhile.`,
      votes ? bears({ voters: voters + 1, there: there + 1 }, "Once it has caught up it votes, and")
        : "It gets no vote: the quorum does not change.",
    ], `Add node ${id}`, async () => ((await order("POST", path)) ? `Node ${id} is a member.` : under));
  };
  return [
    el("h2", {}, "Add a member"),
    el("form", { class: "join", onsubmit: go },
      el("label", {}, "Node ", el("input", { name: "id", type: "number", min: 1, max: 255, required: true, placeholder: free })),
      el("label", {}, "Peer address ", el("input", { name: "address", required: true, pattern: "[\\w.:\\[\\]\\-]+:\\d+", placeholder: "10.0.0.4:7400", spellcheck: "false", autocomplete: "off" })),
      el("label", {}, el("input", { name: "votes", type: "checkbox", checked: true }), " with a vote"),
      el("button", {}, "Add…")),
    el("p", { class: "note" }, "The node must already run, with a data directory that ", el("code", {}, "quorate format --join"), " has made with ",
      el("code", {}, `--cluster ${cluster}`), "."),
  ];
}

function underWay(plan, may) {
  const words = (step) =>
    step.add_learner ? `Node ${step.add_learner} joins at ${step.address}, without a vote.`
      : step.promote ? `Node ${step.promote} gets a vote, once it has caught up.`
        : step.remove ? `Node ${step.remove} is removed.`
          : `Node ${step.update} is reached at ${step.address}.`;
  const giveUp = () => propose("Cancel the remaining steps?", [
    "Completed steps are not undone: see the list of members.",
  ], "Cancel the plan", async () => ((await order("DELETE", "/plan")) ? "The remaining steps are cancelled." : under));
  return el("section", {},
    el("h2", {}, "Remaining steps"),
    el("ol", { class: "plan" }, plan.map((step) => el("li", {}, words(step)))),
    may.operate ? el("p", {}, el("button", { onclick: giveUp }, "Cancel the plan…")) : null);
}

function snapshot({ queried_node: node, members, permissions: may }) {
  const own = members.find((one) => one.id === node);
  const size = bytes(own?.disk?.state_bytes ?? 0);
  const take = () => propose("Take a snapshot?", [
    `Every member writes the whole state, about ${size}, to its disk beside its log. Clients are served meanwhile, and the quorum does not change.`,
    "The file contains all data, regardless of permissions, and password hashes: keep it as safe as the cluster itself.",
  ], "Take a snapshot", async () => {
    const said = await order("POST", "/snapshot");
    return said ? `The snapshot will end at batch ${number(said.index)}. This page offers it as soon as node ${node} has written it.` : under;
  });
  return el("section", {},
    el("p", {}, own?.snapshot ? `The newest snapshot of node ${node} ends at batch ${number(own.snapshot)}.` : `Node ${node} has none yet.`),
    el("p", { class: "acts" },
      may.save ? el("button", { onclick: take }, "Take a snapshot…") : null,
      may.read && own?.snapshot ? el("a", { href: token() ? `/snapshot?token=${token()}` : "/snapshot", download: `quorate-${own.snapshot}.snapshot` }, "Download the newest") : null),
    el("p", { class: "note" }, el("code", {}, "quorate snapshot restore"), " creates a cluster from a snapshot."));
}
