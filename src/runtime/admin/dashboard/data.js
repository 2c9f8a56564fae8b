// The replicated data: znodes, keys, and the Consul catalog. Lists are split into pages.

import { compared } from "/dashboard/diff.js";
import { ask, bytes, el, number, replace, table } from "/dashboard/page.js";
import { coded, field, letters, text, value } from "/dashboard/value.js";

const REALMS = [
  ["znodes", "znodes"], ["keys", "keys"], ["services", "Consul services"], ["entries", "Consul keys"],
];

/// `#/data/REALM/what?next=...`; `what` consists of any bytes.
const link = (realm, at, next) => `#/data/${realm}?at=${coded(at)}${next ? `&after=${coded(next)}` : ""}`;

export async function data(cluster, path, query) {
  const address = location.hash;
  const realm = path.split("/")[1] || "znodes";
  const wish = Object.fromEntries(["at", "after", "revision", "than"].map((name) => [name, field(query, name)]));
  const own = { key: "keys", service: "services", entry: "entries" }[realm] ?? realm;
  const tabs = el("nav", { class: "tabs", "aria-label": "Kinds of data" }, REALMS.map(([name, title]) =>
    el("a", { href: `#/data/${name}`, "aria-current": own === name ? "page" : null }, title)));
  const page = await (PAGES[realm] ?? PAGES.znodes)(wish)
    .catch((why) => el("p", { class: "quiet" }, `${why.message}.`));
  // The user may have opened another page meanwhile.
  if (location.hash === address) replace(el("h1", {}, "Data"), tabs, page);
}

const list = (name, { at, after }) => ask(`/data/${name}?at=${coded(at)}&after=${coded(after)}`);

const PAGES = {
  async znodes({ at, after }) {
    const path = at || "/";
    const [node, { rows, next }] = await Promise.all([ask(`/data/znode?at=${coded(path)}`), list("znodes", { at: path, after })]);
    const below = (name) => (path === "/" ? `/${name}` : `${path}/${name}`);
    const parts = path.split("/").filter(Boolean);
    const trail = ["", ...parts].map((part, nth) =>
      [nth > 1 ? "/" : "", el("a", { href: link("znodes", `/${parts.slice(0, nth).join("/")}`) }, nth ? text(part) : "/")]);
    const stat = node.stat.map(([name, told]) => [name, name.endsWith("time") ? date(told) : told]);
    return [
      el("p", { class: "trail code" }, trail),
      value(node.value),
      facts([["lives", node.kind], ...stat]),
      el("p", { class: "note" }, "Access: ", node.acl.map(({ scheme, id, perms }) => `${scheme}:${id} ${perms}`).join(", "), "."),
      el("h2", {}, "Children"),
      rows.length || after
        ? [table("Children", [
          ["name", (one) => el("a", { href: link("znodes", below(one.name)) }, text(one.name))],
          ["lives", (one) => one.kind],
          ["children", (one) => number(one.children), "number"],
          ["data", (one) => bytes(one.length), "number"],
        ], rows), onward("znodes", path, after, next)]
        : el("p", { class: "note" }, "It has none."),
    ];
  },

  async keys(wish) {
    const { rows, next, revision, compacted } = await list("keys", wish);
    return [
      search("keys", wish.at),
      rows.length
        ? table("Keys", [
          ["key", (one) => el("a", { href: link("key", one.key) }, text(one.key))],
          ...(rows.some((one) => one.object) ? [["object", (one) => (one.object ? objectName(one.object) : "–"), "long"]] : []),
          ["modified in", (one) => number(one.modified), "number"],
          ["version", (one) => number(one.version), "number"],
          ["lease", (one) => one.lease ?? "–", "number"],
          ["value", (one) => bytes(one.length), "number"],
        ], rows)
        : el("p", { class: "note" }, "No key has this prefix."),
      onward("keys", wish.at, wish.after, next),
      el("p", { class: "note" }, `Revision ${number(revision)}; ` +
        (compacted ? `history is kept from revision ${number(compacted)} on.` : "all history is kept.")),
    ];
  },

  async key({ at, after, revision, than }) {
    const asOf = (number) => ask(`/data/key?at=${coded(at)}&revision=${number}`);
    const [one, old, past] = await Promise.all([
      asOf(revision).catch(() => null),
      than ? asOf(than).catch(() => null) : null,
      ask(`/data/history?at=${coded(at)}&after=${coded(after)}`),
    ]);
    const when = revision ? `As of revision ${number(revision)}` : "Now";
    return [
      el("p", { class: "trail code" }, text(at)),
      one?.object ? el("p", {}, el("b", {}, objectName(one.object)), el("span", { class: "quiet" }, ` ${one.object.version}`)) : null,
      than && one && old
        ? [el("p", {}, `From revision ${number(than)} to ${number(revision)}:`), compared(old.value, one.value)]
        : one
          ? [value(one.value), facts([["created in", number(one.created)], ["modified in", number(one.modified)],
            ["version", number(one.version)], ["lease", one.lease ?? "none"]])]
          : el("p", {}, `${when} there is no such key.`),
      el("h2", {}, "Revisions"), history(at, past, revision, than),
      onward("key", at, after, past.next),
    ];
  },

  async services(wish) {
    const { rows, next } = await list("services", wish);
    const many = (one) => number(one.instances) + (one.more ? " or more" : "");
    return [
      search("services", wish.at),
      rows.length
        ? table("Services", [
          ["service", (one) => el("a", { href: link("service", letters(one.name)) }, one.name)],
          ["instances", many, "number"],
          ["failing", (one) => [number(one.failing), one.failing ? "bad" : null], "number"],
        ], rows)
        : el("p", { class: "note" }, "No service has this prefix."),
      onward("services", wish.at, wish.after, next),
    ];
  },

  async service({ at, after }) {
    const { rows, next } = await list("service", { at, after });
    const state = (one) => one.checks.map((check) =>
      el("p", { class: check.status === "passing" ? null : "bad" }, `${check.id}: ${check.status}`,
        check.output && check.status !== "passing" ? el("span", { class: "quiet" }, ` ${check.output}`) : null));
    return [
      el("p", { class: "trail code" }, text(at)),
      table("Instances", [
        ["instance", (one) => one.id],
        ["node", (one) => one.node],
        ["address", (one) => `${one.more.Address || one.address}:${one.more.Port ?? 0}`],
        ["tags", (one) => (one.tags ?? []).join(", ") || "–"],
        ["checks", (one) => (one.checks.length ? state(one) : "none"), "long"],
      ], rows),
      onward("service", at, after, next),
    ];
  },

  async entries(wish) {
    const { rows, next } = await list("entries", wish);
    return [
      search("entries", wish.at),
      rows.length
        ? table("Keys of Consul's store", [
          ["key", (one) => el("a", { href: link("entry", one.key) }, text(one.key))],
          ["modified in", (one) => number(one.modified), "number"],
          ["locked by", (one) => one.session ?? "–"],
          ["value", (one) => bytes(one.length), "number"],
        ], rows)
        : el("p", { class: "note" }, "No key has this prefix."),
      onward("entries", wish.at, wish.after, next),
    ];
  },

  async entry({ at }) {
    const one = await ask(`/data/entry?at=${coded(at)}`);
    return [
      el("p", { class: "trail code" }, text(one.key)),
      value(one.value),
      el("h2", {}, "Record"),
      facts([["CreateIndex", number(one.created)], ["ModifyIndex", number(one.modified)],
        ["LockIndex", number(one.locks)], ["Flags", one.flags], ["Session", one.session ?? "none"]]),
    ];
  },
};

/// The name of a Kubernetes object.
const objectName = ({ kind, namespace, name }) => `${kind} ${namespace && `${namespace}/`}${name}`;

/// The revisions of a key. Each one links to its value, and any two can be compared.
function history(at, { rows, compacted }, revision, than) {
  const place = (number, other) => `#/data/key?at=${coded(at)}&revision=${number}${other ? `&than=${other}` : ""}`;
  const puts = rows.filter((one) => one.put);
  const choice = (name, chosen) => el("select", { name, "aria-label": name === "than" ? "Before" : "After" },
    puts.map((one) => el("option", { value: one.revision, selected: String(one.revision) === String(chosen) }, number(one.revision))));
  const go = (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    location.hash = place(form.get("revision"), form.get("than"));
  };
  return [
    puts.length > 1
      ? el("form", { class: "search", onsubmit: go },
        "From", choice("than", than || puts[1].revision), "to", choice("revision", revision || puts[0].revision), el("button", {}, "Compare"))
      : null,
    table("Revisions", [
      ["revision", (one) => (one.put ? el("a", { href: place(one.revision) }, number(one.revision)) : number(one.revision))],
      ["version", (one) => (one.put ? number(one.put.version) : "deleted"), "number"],
      ["value", (one) => (one.put ? bytes(one.put.length) : "–"), "number"],
    ], rows),
    compacted ? el("p", { class: "note" }, `History before revision ${number(compacted)} is compacted.`) : null,
  ];
}

/// Entries made at the founding of the cluster have no date.
const date = (told) => (told.startsWith("1970-01-01T00:00:00.000") ? "–" : `${told.slice(0, 19).replace("T", " ")} UTC`);

const facts = (pairs) => el("dl", { class: "facts" }, pairs.map(([name, told]) =>
  el("div", {}, el("dt", {}, name), el("dd", { class: "code" }, String(told)))));

function search(realm, at) {
  const go = (event) => {
    event.preventDefault();
    location.hash = link(realm, letters(new FormData(event.target).get("prefix")));
  };
  return el("form", { class: "search", onsubmit: go },
    el("label", { for: "prefix" }, "Begins with"),
    el("input", { id: "prefix", name: "prefix", value: text(at), spellcheck: "false", autocomplete: "off" }),
    el("button", {}, "Show"));
}

function onward(realm, at, after, next) {
  if (!after && !next) return null;
  return el("p", { class: "onward" },
    after ? el("a", { href: link(realm, at) }, "First page") : null,
    next ? el("a", { href: link(realm, at, next) }, "Next page") : null);
}
