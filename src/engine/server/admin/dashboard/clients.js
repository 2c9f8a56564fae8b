// Clients of the cluster and their costs: connections, sessions, leases, and locks with their queues.

import { sendCommand, confirmChange } from "/dashboard/dialog.js";
import { PROTOCOLS, request, bytes, count, el, number, rate, show, table } from "/dashboard/page.js";
import { percentEncode, field, text } from "/dashboard/value.js";

const KINDS = [["connections", "Connections"], ["sessions", "ZooKeeper sessions"], ["leases", "Leases"], ["locks", "Locks"]];
const SORT_KEYS = [["requests", "requests"], ["watches", "watches"], ["unread", "unread bytes"]];
/// The interval between two requests, in milliseconds. Each request makes the servers scan all their connections.
const REFRESH_MS = 5_000;

let requestedAt = 0;

export async function clients(cluster, path, query, hasNavigated) {
  if (!hasNavigated && Date.now() - requestedAt < REFRESH_MS) return;
  requestedAt = Date.now();
  const address = location.hash;
  const kind = path.split("/")[1] || "connections";
  const activeTab = kind === "line" ? "locks" : kind;
  const tabs = el("nav", { class: "tabs", "aria-label": "Kinds of clients" }, KINDS.map(([name, title]) =>
    el("a", { href: `#/clients/${name}`, "aria-current": activeTab === name ? "page" : null }, title)));
  const page = await (PAGES[kind] ?? PAGES.connections)(cluster.permissions, query)
    .catch((error) => el("p", { class: "quiet" }, `${error.message}.`));
  if (location.hash === address) show(el("h1", {}, "Clients"), tabs, page);
}

/// Returns a note that says how many of the `all` rows are shown. `one` is the singular noun for a row.
const countNote = (rows, all, one) =>
  el("p", { class: "note" }, all > rows.length ? `The first ${number(rows.length)} of ${count(all, one)}.` : `${count(all, one)} in all.`);

const button = (permissions, name, action) =>
  (permissions.operate ? el("button", { onclick: action, "aria-label": `End ${name}` }, "End…") : null);

const done = async (path, message) => ((await sendCommand("DELETE", path)) ? message : "The change is in progress.");

const endSession = (id, message) => confirmChange(`End session ${id}?`, [
  message, "Its client sees the session expire and must open a new one. The quorum does not change.",
], "End the session", () => done(`/session/${id}`, "The session has ended."));

const endLease = (id, message) => confirmChange(`End lease ${id}?`, [
  message, "Its client learns that the lease is gone. The quorum does not change.",
], "End the lease", () => done(`/lease/${id}`, "The lease has ended."));

const PAGES = {
  async connections(permissions, query) {
    const by = field(query, "by") || "requests";
    const { rows, protocols, unreachable } = await request(`/connections?by=${by}`);
    const all = Object.values(protocols).reduce((sum, one) => sum + one, 0);
    const end = ({ id, from, node }) => confirmChange(`End the connection from ${from}?`, [
      `Node ${node} closes the connection. Pending requests may or may not take effect, as after any lost connection.`,
      "Most clients connect again at once, and keep their session, leases and locks if they do so in time. The quorum does not change.",
    ], "End the connection", () => done(`/connection/${id}`, `Node ${node} has closed the connection.`));
    return [
      el("p", {}, all ? Object.entries(protocols).map(([name, total]) => `${PROTOCOLS[name] ?? name} ${number(total)}`).join(" · ") : "No clients are connected."),
      el("p", { class: "sorts" }, "Most ", SORT_KEYS.map(([name, title]) =>
        el("a", { href: `#/clients/connections?by=${name}`, "aria-current": name === by ? "true" : null }, title))),
      rows.length
        ? table("Connections", [
          ["client", (one) => el("span", { class: "code" }, one.from)],
          ["protocol", (one) => PROTOCOLS[one.protocol] ?? one.protocol],
          ["node", (one) => number(one.node), "number"],
          ["requests/s", (one) => rate(one.requests), "number"],
          ["watches", (one) => number(one.watches), "number"],
          ["unread", (one) => bytes(one.unread), "number"],
          ["session", (one) => (one.session ? el("span", { class: "code" }, one.session) : "–"), "gap long"],
          ...(permissions.operate ? [["change", (one) => button(permissions, `the connection from ${one.from}`, () => end(one))]] : []),
        ], rows)
        : null,
      countNote(rows, all, "connection"),
      unreachable.length ? el("p", { class: "note" }, `This omits the connections of node ${unreachable.join(", ")}, which does not respond.`) : null,
    ];
  },

  async sessions(permissions) {
    const { rows, all } = await request("/data/sessions");
    const message = (one) => `Its ${count(one.ephemerals, "ephemeral node")} will be deleted, and with them the locks that it has.`;
    return [
      rows.length
        ? table("Sessions", [
          ["session", (one) => el("span", { class: "code" }, one.id)],
          ["ephemeral nodes", (one) => number(one.ephemerals), "number"],
          ["timeout", (one) => `${number(one.timeout_ms / 1000)} s`, "number"],
          ["served by node", (one) => number(one.node), "number"],
          ...(permissions.operate ? [["change", (one) => button(permissions, `session ${one.id}`, () => endSession(one.id, message(one))), "gap"]] : []),
        ], rows)
        : null,
      countNote(rows, all, "session"),
    ];
  },

  async leases(permissions) {
    const { rows, all } = await request("/data/leases");
    return [
      rows.length
        ? table("Leases", [
          ["lease", (one) => el("span", { class: "code" }, one.id)],
          ["keys", (one) => number(one.keys), "number"],
          ["time to live", (one) => `${number(one.ttl_s)} s`, "number"],
          ...(permissions.operate
            ? [["change", (one) => button(permissions, `lease ${one.id}`, () => endLease(one.id, `Its ${count(one.keys, "key")} will be deleted.`)), "gap"]]
            : []),
        ], rows)
        : null,
      countNote(rows, all, "lease"),
    ];
  },

  async locks(permissions) {
    const { rows } = await request("/data/locks");
    const protocolNames = { znodes: "ZooKeeper", keys: "etcd, quorate", entries: "Consul" };
    const link = ({ kind: of, name }) => (of === "entries" ? `#/data/entry?at=${percentEncode(name)}` : `#/clients/line?of=${of}&at=${percentEncode(name)}`);
    return [
      rows.length
        ? table("Locks", [
          ["lock", (one) => el("a", { href: link(one) }, text(one.name))],
          ["protocol", (one) => protocolNames[one.kind]],
          ["waiting", (one) => (one.kind === "entries" ? "–" : number(one.waiting)), "number"],
          ["held by", (one) => el("span", { class: "code" }, one.holder), "gap long"],
          ...(permissions.operate ? [["change", (one) => button(permissions, `the holder of ${text(one.name)}`, () => endHolder(one))]] : []),
        ], rows)
        : el("p", { class: "quiet" }, "Nothing is locked."),
      el("p", { class: "note" }, "Locks and elections, as the usual recipes of each protocol make them."),
    ];
  },

  async line(permissions, query) {
    const [of, at] = [field(query, "of"), field(query, "at")];
    const { rows, all } = await request(`/data/${of === "keys" ? "keys" : "znodes"}-queue?at=${percentEncode(at)}`);
    return [
      el("p", { class: "trail code" }, text(at)),
      rows.length
        ? table("Queue", [
          [of === "keys" ? "lease" : "session", (one) => el("span", { class: "code" }, one.id)],
          ["place", (one) => (one === rows[0] ? "holds it" : number(rows.indexOf(one))), "number"],
          [of === "keys" ? "since revision" : "sequence number", (one) => number(one.sequence), "number"],
          ...(permissions.operate ? [["change", (one) => button(permissions, one.id, () => endHolder({ kind: of, name: at, holder: one.id })), "gap"]] : []),
        ], rows)
        : el("p", { class: "quiet" }, "The lock is no longer held."),
      countNote(rows, all, "client"),
    ];
  },
};

/// Asks for confirmation, and then ends the session or lease that holds a place in a lock's queue.
function endHolder({ kind, name, holder: id }) {
  if (kind === "keys") return endLease(id, `Its place in the queue for ${text(name)} is given up, and all its other keys are deleted.`);
  endSession(id, `Its place in the queue for ${text(name)} is released, along with everything else that it holds.`);
}
