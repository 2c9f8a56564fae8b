// The replicated data: znodes, keys, and the Consul catalog. Lists are split into pages.

import { diffView } from "/dashboard/diff.js";
import { request, bytes, el, number, replace, table } from "/dashboard/page.js";
import { percentEncode, field, toByteString, text, value } from "/dashboard/value.js";

const TABS = [
  ["znodes", "znodes"], ["keys", "keys"], ["services", "Consul services"], ["entries", "Consul keys"],
];

/// Links to a list or a record. `at` and `next` may contain any bytes.
const link = (section, at, next) => `#/data/${section}?at=${percentEncode(at)}${next ? `&after=${percentEncode(next)}` : ""}`;

export async function data(cluster, path, query) {
  const address = location.hash;
  const section = path.split("/")[1] || "znodes";
  const params = Object.fromEntries(["at", "after", "revision", "than"].map((name) => [name, field(query, name)]));
  const activeTab = { key: "keys", service: "services", entry: "entries" }[section] ?? section;
  const tabs = el("nav", { class: "tabs", "aria-label": "Kinds of data" }, TABS.map(([name, title]) =>
    el("a", { href: `#/data/${name}`, "aria-current": activeTab === name ? "page" : null }, title)));
  const page = await (PAGES[section] ?? PAGES.znodes)(params)
    .catch((error) => el("p", { class: "quiet" }, `${error.message}.`));
  // The user may have opened another page meanwhile.
  if (location.hash === address) replace(el("h1", {}, "Data"), tabs, page);
}

const list = (name, { at, after }) => request(`/data/${name}?at=${percentEncode(at)}&after=${percentEncode(after)}`);

const PAGES = {
  async znodes({ at, after }) {
    const path = at || "/";
    const [node, { rows, next }] = await Promise.all([request(`/data/znode?at=${percentEncode(path)}`), list("znodes", { at: path, after })]);
    const below = (name) => (path === "/" ? `/${name}` : `${path}/${name}`);
    const parts = path.split("/").filter(Boolean);
    const breadcrumbs = ["", ...parts].map((part, nth) =>
      [nth > 1 ? "/" : "", el("a", { href: link("znodes", `/${parts.slice(0, nth).join("/")}`) }, nth ? text(part) : "/")]);
    const stat = node.stat.map(([name, content]) => [name, name.endsWith("time") ? date(content) : content]);
    return [
      el("p", { class: "trail code" }, breadcrumbs),
      value(node.value),
      facts([["type", node.kind], ...stat]),
      el("p", { class: "note" }, "Access: ", node.acl.map(({ scheme, id, perms }) => `${scheme}:${id} ${perms}`).join(", "), "."),
      el("h2", {}, "Children"),
      rows.length || after
        ? [table("Children", [
          ["name", (item) => el("a", { href: link("znodes", below(item.name)) }, text(item.name))],
          ["type", (item) => item.kind],
          ["children", (item) => number(item.children), "number"],
          ["data", (item) => bytes(item.length), "number"],
        ], rows), pagination("znodes", path, after, next)]
        : el("p", { class: "note" }, "It has none."),
    ];
  },

  async keys(params) {
    const { rows, next, revision, compacted } = await list("keys", params);
    return [
      search("keys", params.at),
      rows.length
        ? table("Keys", [
          ["key", (item) => el("a", { href: link("key", item.key) }, text(item.key))],
          ...(rows.some((item) => item.object) ? [["object", (item) => (item.object ? objectName(item.object) : "–"), "long"]] : []),
          ["modified in", (item) => number(item.modified), "number"],
          ["version", (item) => number(item.version), "number"],
          ["lease", (item) => item.lease ?? "–", "number"],
          ["value", (item) => bytes(item.length), "number"],
        ], rows)
        : el("p", { class: "note" }, "No key has this prefix."),
      pagination("keys", params.at, params.after, next),
      el("p", { class: "note" }, `Revision ${number(revision)}; ` +
        (compacted ? `history is kept from revision ${number(compacted)} on.` : "all history is kept.")),
    ];
  },

  async key({ at, after, revision, than }) {
    const asOf = (number) => request(`/data/key?at=${percentEncode(at)}&revision=${number}`);
    const [item, old, revisions] = await Promise.all([
      asOf(revision).catch(() => null),
      than ? asOf(than).catch(() => null) : null,
      request(`/data/history?at=${percentEncode(at)}&after=${percentEncode(after)}`),
    ]);
    const when = revision ? `As of revision ${number(revision)}` : "Now";
    return [
      el("p", { class: "trail code" }, text(at)),
      item?.object ? el("p", {}, el("b", {}, objectName(item.object)), el("span", { class: "quiet" }, ` ${item.object.version}`)) : null,
      than && item && old
        ? [el("p", {}, `From revision ${number(than)} to ${number(revision)}:`), diffView(old.value, item.value)]
        : item
          ? [value(item.value), facts([["created in", number(item.created)], ["modified in", number(item.modified)],
            ["version", number(item.version)], ["lease", item.lease ?? "none"]])]
          : el("p", {}, `${when} there is no such key.`),
      el("h2", {}, "Revisions"), history(at, revisions, revision, than),
      pagination("key", at, after, revisions.next),
    ];
  },

  async services(params) {
    const { rows, next } = await list("services", params);
    const instanceCount = (item) => number(item.instances) + (item.more ? " or more" : "");
    return [
      search("services", params.at),
      rows.length
        ? table("Services", [
          ["service", (item) => el("a", { href: link("service", toByteString(item.name)) }, item.name)],
          ["instances", instanceCount, "number"],
          ["failing", (item) => [number(item.failing), item.failing ? "bad" : null], "number"],
        ], rows)
        : el("p", { class: "note" }, "No service has this prefix."),
      pagination("services", params.at, params.after, next),
    ];
  },

  async service({ at, after }) {
    const { rows, next } = await list("service", { at, after });
    const state = (item) => item.checks.map((check) =>
      el("p", { class: check.status === "passing" ? null : "bad" }, `${check.id}: ${check.status}`,
        check.output && check.status !== "passing" ? el("span", { class: "quiet" }, ` ${check.output}`) : null));
    return [
      el("p", { class: "trail code" }, text(at)),
      table("Instances", [
        ["instance", (item) => item.id],
        ["node", (item) => item.node],
        ["address", (item) => `${item.more.Address || item.address}:${item.more.Port ?? 0}`],
        ["tags", (item) => (item.tags ?? []).join(", ") || "–"],
        ["checks", (item) => (item.checks.length ? state(item) : "none"), "long"],
      ], rows),
      pagination("service", at, after, next),
    ];
  },

  async entries(params) {
    const { rows, next } = await list("entries", params);
    return [
      search("entries", params.at),
      rows.length
        ? table("Keys of Consul's store", [
          ["key", (item) => el("a", { href: link("entry", item.key) }, text(item.key))],
          ["modified in", (item) => number(item.modified), "number"],
          ["locked by", (item) => item.session ?? "–"],
          ["value", (item) => bytes(item.length), "number"],
        ], rows)
        : el("p", { class: "note" }, "No key has this prefix."),
      pagination("entries", params.at, params.after, next),
    ];
  },

  async entry({ at }) {
    const item = await request(`/data/entry?at=${percentEncode(at)}`);
    return [
      el("p", { class: "trail code" }, text(item.key)),
      value(item.value),
      el("h2", {}, "Record"),
      facts([["CreateIndex", number(item.created)], ["ModifyIndex", number(item.modified)],
        ["LockIndex", number(item.locks)], ["Flags", item.flags], ["Session", item.session ?? "none"]]),
    ];
  },
};

/// The name of a Kubernetes object.
const objectName = ({ kind, namespace, name }) => `${kind} ${namespace && `${namespace}/`}${name}`;

/// The revisions of a key. Each one links to its value, and any two can be compared.
function history(at, { rows, compacted }, revision, than) {
  const revisionLink = (number, other) => `#/data/key?at=${percentEncode(at)}&revision=${number}${other ? `&than=${other}` : ""}`;
  const puts = rows.filter((item) => item.put);
  const choice = (name, chosen) => el("select", { name, "aria-label": name === "than" ? "Before" : "After" },
    puts.map((item) => el("option", { value: item.revision, selected: String(item.revision) === String(chosen) }, number(item.revision))));
  const submit = (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    location.hash = revisionLink(form.get("revision"), form.get("than"));
  };
  return [
    puts.length > 1
      ? el("form", { class: "search", onsubmit: submit },
        "From", choice("than", than || puts[1].revision), "to", choice("revision", revision || puts[0].revision), el("button", {}, "Compare"))
      : null,
    table("Revisions", [
      ["revision", (item) => (item.put ? el("a", { href: revisionLink(item.revision) }, number(item.revision)) : number(item.revision))],
      ["version", (item) => (item.put ? number(item.put.version) : "deleted"), "number"],
      ["value", (item) => (item.put ? bytes(item.put.length) : "–"), "number"],
    ], rows),
    compacted ? el("p", { class: "note" }, `History before revision ${number(compacted)} is compacted.`) : null,
  ];
}

/// Formats a timestamp. Records that were created when the cluster was founded have no timestamp, and show a dash.
const date = (content) => (content.startsWith("1970-01-01T00:00:00.000") ? "–" : `${content.slice(0, 19).replace("T", " ")} UTC`);

const facts = (pairs) => el("dl", { class: "facts" }, pairs.map(([name, content]) =>
  el("div", {}, el("dt", {}, name), el("dd", { class: "code" }, String(content)))));

function search(section, at) {
  const submit = (event) => {
    event.preventDefault();
    location.hash = link(section, toByteString(new FormData(event.target).get("prefix")));
  };
  return el("form", { class: "search", onsubmit: submit },
    el("label", { for: "prefix" }, "Begins with"),
    el("input", { id: "prefix", name: "prefix", value: text(at), spellcheck: "false", autocomplete: "off" }),
    el("button", {}, "Show"));
}

function pagination(section, at, after, next) {
  if (!after && !next) return null;
  return el("p", { class: "onward" },
    after ? el("a", { href: link(section, at) }, "First page") : null,
    next ? el("a", { href: link(section, at, next) }, "Next page") : null);
}
