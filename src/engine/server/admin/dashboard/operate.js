// The leader, the members and the snapshots of the cluster. Each change is first explained, with its effect on the quorum.

import { sendCommand, confirmChange } from "/dashboard/dialog.js";
import { bytes, count, el, number, show, table, token } from "/dashboard/page.js";

export function operate(cluster) {
  const { members, permissions, plan } = cluster;
  const voters = members.filter((member) => member.is_voter);
  const reachable = voters.filter((member) => !member.error);
  const quorum = { voters: voters.length, reachable: reachable.length };
  const headline = cluster.leader ? `Node ${cluster.leader} leads` : "There is no leader, so nothing can be changed";
  show(
    el("h1", {}, "Operate"),
    el("p", {}, `${headline}. ${describeQuorum(quorum, "")}`),
    permissions.operate || permissions.save ? null
      : permissions.needs_token ? el("p", { class: "note" }, "Changes need the admin token. Open the link that ", el("code", {}, "quorate dev"),
        " has printed, or ", el("code", {}, "/#token=TOKEN"), " with the content of the file admin-token in the node’s data directory.")
      : el("p", { class: "note" }, "This dashboard is read-only. To make changes, start the node with ",
        el("code", { class: "flag" }, "--admin-write"), ". If permissions are configured, you must also be listed in ", el("code", { class: "flag" }, "--admin-operators"), "."),
    plan?.length ? remainingSteps(plan, permissions) : null,
    el("h2", {}, "Members"), memberTable(cluster, quorum),
    permissions.operate ? addMemberForm(cluster, quorum) : null,
    el("h2", {}, "Snapshot"), snapshot(cluster),
  );
}

/// A member that is more than this many batches behind is lagging, rather than just applying the newest batches.
const LAG_THRESHOLD = 100;

/// Describes the quorum, and how many more of the reachable voters may fail.
function describeQuorum({ voters, reachable }, when) {
  const needed = Math.floor(voters / 2) + 1;
  const spare = reachable - needed;
  const begin = when ? `${when} each` : "Each";
  const needs = `${begin} write needs ${needed} of ${count(voters, "voter")}`;
  if (spare < 0) return `${needs}, and ${reachable} ${reachable === 1 ? "responds" : "respond"}: nothing can be written.`;
  return spare === 0 ? `${needs}: if one of them fails, nothing can be written.` : `${needs}: ${spare} may fail.`;
}

const IN_PROGRESS = "The change is in progress. This page shows the remaining steps.";

function memberTable({ members, leader, permissions }, quorum) {
  const actions = (member) => {
    if (!permissions.operate) return null;
    const button = (text, action) => el("button", { onclick: action, "aria-label": `${text}: node ${member.id}` }, `${text}…`);
    return el("span", { class: "acts" },
      member.is_voter && !member.error && member.id !== leader ? button("Transfer leadership", () => transfer(member, leader)) : null,
      !member.is_voter ? button("Promote", () => promote(member, quorum)) : null,
      members.length > 1 ? button("Remove", () => remove(member, leader, quorum)) : null);
  };
  return table("Members", [
    ["node", (member) => [el("span", { class: "narrow" }, "node "), number(member.id)]],
    ["role", (member) => (member.error ? ["unreachable", "bad"] : member.role)],
    ["vote", (member) => (member.is_voter ? "yes" : "no")],
    ["peer address", (member) => member.address || "none", "long"],
    ["batches behind", (member) => (member.error ? "–" : number(member.lag)), "number"],
    ...(permissions.operate ? [["change", actions, "gap long"]] : []),
  ], members, (member) => ({ class: member.id === leader ? "leader" : null }));
}

function transfer({ id, lag }, leader) {
  confirmChange(`Transfer leadership to node ${id}?`, [
    `Node ${leader ?? "that leads"} transfers leadership and becomes a follower. Writes pause briefly, and none is lost. ZooKeeper’s clients may have to connect again, and keep their sessions.`,
    "The quorum does not change.",
    lag > LAG_THRESHOLD && `Node ${id} is ${count(lag, "batch", "batches")} behind, and must catch up first.`,
  ], `Transfer to node ${id}`, async () => ((await sendCommand("POST", `/transfer?to=${id}`)) ? `Node ${id} is taking over.` : IN_PROGRESS));
}

function promote({ id, error }, { voters, reachable }) {
  confirmChange(`Promote node ${id} to a voter?`, [
    "As a learner it only replicates the log. As a voter it also counts towards the quorum.",
    describeQuorum({ voters: voters + 1, reachable: reachable + (error ? 0 : 1) }, "From then on"),
  ], "Promote", async () => ((await sendCommand("POST", `/member/${id}?role=voter`)) ? `Node ${id} is a voter.` : IN_PROGRESS));
}

function remove({ id, is_voter: votes, error }, leader, { voters, reachable }) {
  confirmChange(`Remove node ${id}?`, [
    `The node stops replicating, and its clients must move to another member. Stop its process afterwards. To rejoin, it needs a new data directory.`,
    id === leader && "It leads: writes wait until another member is elected. Transfer leadership first to avoid that.",
    votes ? describeQuorum({ voters: voters - 1, reachable: reachable - (error ? 0 : 1) }, "From then on") : "It has no vote: the quorum does not change.",
  ], `Remove node ${id}`, async () => ((await sendCommand("DELETE", `/member/${id}`)) ? `Node ${id} is no longer a member.` : IN_PROGRESS));
}

function addMemberForm({ cluster, members }, { voters, reachable }) {
  const free = Array.from({ length: 255 }, (_, at) => at + 1).find((id) => !members.some((member) => member.id === id));
  const submit = (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    const [id, address, votes] = [Number(form.get("id")), form.get("address").trim(), form.get("votes") !== null];
    const path = `/member/${id}?role=${votes ? "voter" : "learner"}&address=${address}`;
    confirmChange(`Add node ${id}?`, [
      `Node ${id} at ${address} receives the whole state first. Writes do not wait for it meanwhile.`,
      votes ? describeQuorum({ voters: voters + 1, reachable: reachable + 1 }, "Once it has caught up it votes, and")
        : "It gets no vote: the quorum does not change.",
    ], `Add node ${id}`, async () => ((await sendCommand("POST", path)) ? `Node ${id} is a member.` : IN_PROGRESS));
  };
  return [
    el("h2", {}, "Add a member"),
    el("form", { class: "join", onsubmit: submit },
      el("label", {}, "Node ", el("input", { name: "id", type: "number", min: 1, max: 255, required: true, placeholder: free })),
      el("label", {}, "Peer address ", el("input", { name: "address", required: true, pattern: "[\\w.:\\[\\]\\-]+:\\d+", placeholder: "10.0.0.4:7400", spellcheck: "false", autocomplete: "off" })),
      el("label", {}, el("input", { name: "votes", type: "checkbox", checked: true }), " with a vote"),
      el("button", {}, "Add…")),
    el("p", { class: "note" }, "The node must already run, with a data directory that ", el("code", {}, "quorate format --join"), " has made with ",
      el("code", {}, `--cluster ${cluster}`), "."),
  ];
}

function remainingSteps(plan, permissions) {
  const describe = (step) =>
    step.add_learner ? `Node ${step.add_learner} joins at ${step.address}, without a vote.`
      : step.promote ? `Node ${step.promote} gets a vote, once it has caught up.`
        : step.remove ? `Node ${step.remove} is removed.`
          : `Node ${step.update} is reached at ${step.address}.`;
  const cancel = () => confirmChange("Cancel the remaining steps?", [
    "Completed steps are not undone: see the list of members.",
  ], "Cancel the plan", async () => ((await sendCommand("DELETE", "/plan")) ? "The remaining steps are cancelled." : IN_PROGRESS));
  return el("section", {},
    el("h2", {}, "Remaining steps"),
    el("ol", { class: "plan" }, plan.map((step) => el("li", {}, describe(step)))),
    permissions.operate ? el("p", {}, el("button", { onclick: cancel }, "Cancel the plan…")) : null);
}

function snapshot({ queried_node: node, members, permissions }) {
  const local = members.find((member) => member.id === node);
  const size = bytes(local?.disk?.state_bytes ?? 0);
  const take = () => confirmChange("Take a snapshot?", [
    `Every member writes the whole state, about ${size}, to its disk beside its log. Clients are served meanwhile, and the quorum does not change.`,
    "The file contains all data, regardless of permissions, and password hashes: keep it as safe as the cluster itself.",
  ], "Take a snapshot", async () => {
    const response = await sendCommand("POST", "/snapshot");
    return response ? `The snapshot will end at batch ${number(response.index)}. This page offers it as soon as node ${node} has written it.` : IN_PROGRESS;
  });
  return el("section", {},
    el("p", {}, local?.snapshot ? `The newest snapshot of node ${node} ends at batch ${number(local.snapshot)}.` : `Node ${node} has none yet.`),
    el("p", { class: "acts" },
      permissions.save ? el("button", { onclick: take }, "Take a snapshot…") : null,
      permissions.read && local?.snapshot ? el("a", { href: token() ? `/snapshot?token=${token()}` : "/snapshot", download: `quorate-${local.snapshot}.snapshot` }, "Download the newest") : null),
    el("p", { class: "note" }, el("code", {}, "quorate snapshot restore"), " creates a cluster from a snapshot."));
}
