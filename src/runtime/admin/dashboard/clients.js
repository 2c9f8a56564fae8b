// Clients of the cluster and their costs: connections, sessions, leases, and locks with their queues.

import { order, propose } from "/dashboard/dialog.js";
import { PROTOCOLS, ask, bytes, count, el, number, rate, show, table } from "/dashboard/page.js";
import { coded, field, text } from "/dashboard/value.js";

const KINDS = [["connections", "Connections"], ["sessions", "ZooKeeper sessions"], ["leases", "Leases"], ["locks", "Locks"]];
const COSTS = [["requests", "requests"], ["watches", "watches"], ["unread", "unread bytes"]];
/// Milliseconds between two requests. Each makes the servers go through all connections.
const REFRESH = 5_000;

let asked = 0;

export async function clients(cluster, path, query, moved) {
  if (!moved && Date.now() - asked < REFRESH) return;
  asked = Date.now();
  const address = location.hash;
  const kind = path.split("/")[1] || "connections";
  const own = kind === "line" ? "locks" : kind;
  const tabs = el("nav", { class: "tabs", "aria-label": "Kinds of clients" }, KINDS.map(([name, title]) =>
    el("a", { href: `#/clients/${name}`, "aria-current": own === name ? "page" : null }, title)));
  const page = await (PAGES[kind] ?? PAGES.connections)(cluster.permissions, query)
    .catch((why) => el("p", { class: "quiet" }, `${why.message}.`));
  if (location.hash === address) show(el("h1", {}, "Clients"), tabs, page);
}

/// Says that the most expensive rows are shown, of `all`.
const most = (rows, all, one) =>
  el("p", { class: "note" }, all > rows.length ? `The first ${number(rows.length)} of ${count(all, one)}.` : `${count(all, one)} in all.`);

const button = (may, name, act) =>
  (may.operate ? el("button", { onclick: act, "aria-label": `End ${name}` }, "End…") : null);

const done = async (path, words) => ((await order("DELETE", path)) ? words : "The change is in progress.");

const endSession = (id, words) => propose(`End session ${id}?`, [
  words, "Its client sees the session expire and must open a new one. The quorum does not change.",
], "End the session", () => done(`/session/${id}`, "The session has ended."));

const endLease = (id, words) => propose(`End lease ${id}?`, [
  words, "Its client learns that the lease is gone. The quorum does not change.",
], "End the lease", () => done(`/lease/${id}`, "The lease has ended."));

const PAGES = {
  async connections(may, query) {
    const by = field(query, "by") || "requests";
    const { rows, protocols, unreachable } = await ask(`/connections?by=${by}`);
    const all = Object.values(protocols).reduce((sum, one) => sum + one, 0);
    const end = ({ id, from, node }) => propose(`End the connection from ${from}?`, [
      `Node ${node} closes the connection. Pending requests may or may not take effect, as after any lost connection.`,
      "Most clients connect again at once, and keep their session, leases and locks if they do so in time. The quorum does not change.",
    ], "End the connection", () => done(`/connection/${id}`, `Node ${node} has closed the connection.`));
    return [
      el("p", {}, all ? Object.entries(protocols).map(([name, many]) => `${PROTOCOLS[name] ?? name} ${number(many)}`).join(" · ") : "No clients are connected."),
      el("p", { class: "sorts" }, "Most ", COSTS.map(([name, title]) =>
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
          ...(may.operate ? [["change", (one) => button(may, `the connection from ${one.from}`, () => end(one))]] : []),
        ], rows)
        : null,
      most(rows, all, "connection"),
      unreachable.length ? el("p", { class: "note" }, `This omits the connections of node ${unreachable.join(", ")}, which does not respond.`) : null,
    ];
  },

  async sessions(may) {
    const { rows, all } = await ask("/data/sessions");
    const words = (one) => `Its ${count(one.ephemerals, "ephemeral node")} will be deleted, and with them the locks that it has.`;
    return [
      rows.length
        ? table("Sessions", [
          ["session", (one) => el("span", { class: "code" }, one.id)],
          ["ephemeral nodes", (one) => number(one.ephemerals), "number"],
          ["timeout", (one) => `${number(one.timeout_ms / 1000)} s`, "number"],
          ["served by node", (one) => number(one.node), "number"],
          ...(may.operate ? [["change", (one) => button(may, `session ${one.id}`, () => endSession(one.id, words(one))), "gap"]] : []),
        ], rows)
        : null,
      most(rows, all, "session"),
    ];
  },

  async leases(may) {
    const { rows, all } = await ask("/data/leases");
    return [
      rows.length
        ? table("Leases", [
          ["lease", (one) => el("span", { class: "code" }, one.id)],
          ["keys", (one) => number(one.keys), "number"],
          ["time to live", (one) => `${number(one.ttl_s)} s`, "number"],
          ...(may.operate
            ? [["change", (one) => button(may, `lease ${one.id}`, () => endLease(one.id, `Its ${count(one.keys, "key")} will be deleted.`)), "gap"]]
            : []),
        ], rows)
        : null,
      most(rows, all, "lease"),
    ];
  },

  async locks(may) {
    const { rows } = await ask("/data/locks");
    const whose = { znodes: "ZooKeeper", keys: "etcd, quorate", entries: "Consul" };
    const place = ({ kind: of, name }) => (of === "entries" ? `#/data/entry?at=${coded(name)}` : `#/clients/line?of=${of}&at=${coded(name)}`);
    return [
      rows.length
        ? table("Locks", [
          ["lock", (one) => el("a", { href: place(one) }, text(one.name))],
          ["protocol", (one) => whose[one.kind]],
          ["waiting", (one) => (one.kind === "entries" ? "–" : number(one.waiting)), "number"],
          ["held by", (one) => el("span", { class: "code" }, one.holder), "gap long"],
          ...(may.operate ? [["change", (one) => button(may, `the holder of ${text(one.name)}`, () => holder(one))]] : []),
        ], rows)
        : el("p", { class: "quiet" }, "Nothing is locked."),
      el("p", { class: "note" }, "Locks and elections, as the usual recipes of each protocol make them."),
    ];
  },

  async line(may, query) {
    const [of, at] = [field(query, "of"), field(query, "at")];
    const { rows, all } = await ask(`/data/${of === "keys" ? "keys" : "znodes"}-queue?at=${coded(at)}`);
    return [
      el("p", { class: "trail code" }, text(at)),
      rows.length
        ? table("Queue", [
          [of === "keys" ? "lease" : "session", (one) => el("span", { class: "code" }, one.id)],
          ["place", (one) => (one === rows[0] ? "holds it" : number(rows.indexOf(one))), "number"],
          [of === "keys" ? "since revision" : "sequence number", (one) => number(one.sequence), "number"],
          ...(may.operate ? [["change", (one) => button(may, one.id, () => holder({ kind: of, name: at, holder: one.id })), "gap"]] : []),
        ], rows)
        : el("p", { class: "quiet" }, "The lock is no longer held."),
      most(rows, all, "client"),
    ];
  },
};

/// Ends the holder of a place in a lock's queue: a session or a lease.
function holder({ kind, name, holder: id }) {
  if (kind === "keys") return endLease(id, `Its place in the queue for ${text(name)} is given up, and all its other keys are deleted.`);
  endSession(id, `Its place in the queue for ${text(name)} is released, along with everything else that it holds.`);
}
