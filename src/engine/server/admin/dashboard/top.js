// The clients and keys that cause the most work in the cluster, and the latest expensive requests.

import { PROTOCOLS, request, bytes, el, millis, number, rate, show, table } from "/dashboard/page.js";

const MEASURES = ["work", "requests", "bytes", "memory"];
/// The interval between two requests, in milliseconds. The node audits each request for keys.
const REFRESH_MS = 1_900;
const ROWS_MAX = 20;

let requestedAt = 0;

export async function top(cluster, path, query, hasNavigated) {
  if (!hasNavigated && Date.now() - requestedAt < REFRESH_MS) return;
  requestedAt = Date.now();
  const address = location.hash;
  const params = new URLSearchParams(query);
  const by = MEASURES.find((name) => name === params.get("by")) ?? "work";
  const page = await request(`${cluster.permissions.read ? "/top/keys" : "/top"}?by=${by}`)
    .then((ranking) => (params.has("client") ? oneClient(ranking, by, params.get("client")) : allClients(ranking, by)))
    .catch((error) => el("p", { class: "quiet" }, `${error.message}.`));
  if (location.hash === address) show(el("h1", {}, "Top"), page);
}

/// The nodes have already replaced control characters in names, and `el` never parses HTML.
const code = (name) => el("span", { class: "code name" }, name);
const clientLink = (name, by) => el("a", { href: `#/top?${new URLSearchParams({ by, client: name })}` }, code(name));
const protocolName = ({ protocol }) => PROTOCOLS[protocol] ?? protocol;
const percent = (part, whole) => `${number(whole ? (100 * part) / whole : 0)} %`;
const section = (title, columns, rows) => (rows?.length ? [el("h2", {}, title), table(title, columns, rows.slice(0, ROWS_MAX))] : null);

const WORK = ["work ms/s", (one) => millis(one.work), "number"];

function allClients(ranking, by) {
  const { clients, waiting, keys, prefixes, expensive } = ranking;
  const mostlyBy = [
    ["mostly by", (one) => clientLink(one.client, by), "gap long"],
    ["its share", (one) => percent(one.client_work, one.work), "number"],
  ];
  return [
    el("p", { class: "sorts" }, "Most ", MEASURES.map((name) =>
      el("a", { href: `#/top?by=${name}`, "aria-current": name === by ? "true" : null }, name))),
    section("Heaviest clients", clientColumns(ranking, by), clients) ?? el("p", { class: "quiet" }, "No client is active."),
    section("Waiting for their share", waitingColumns(by), waiting),
    section("Hottest keys", [...keyColumns("key"), ...mostlyBy], keys),
    section("Hottest prefixes", [...keyColumns("prefix"), ...mostlyBy], prefixes),
    expensiveRequests(expensive, by),
    notes(ranking),
  ];
}

function oneClient(ranking, by, name) {
  const client = ranking.clients.find((one) => one.client === name);
  const operationColumns = [["operation", (one) => code(one.operation)], ["protocol", protocolName], WORK];
  return [
    el("p", {}, el("a", { href: `#/top?by=${by}` }, "All clients")),
    client
      ? table("Client", clientColumns(ranking, by), [client])
      : el("p", { class: "quiet" }, "This client is not among the heaviest now."),
    section("Waiting for its share", waitingColumns(by), ranking.waiting.filter((one) => one.client === name)),
    section("Its operations", operationColumns, client?.operations),
    section("Its keys", keyColumns("key"), client?.keys),
    section("Its prefixes", keyColumns("prefix"), client?.prefixes),
    expensiveRequests(ranking.expensive.filter((one) => one.client === name), by),
    notes(ranking),
  ];
}

const clientColumns = ({ total }, by) => [
  ["client", (one) => clientLink(one.client, by)],
  WORK,
  ["share", (one) => percent(one.work, total.work), "number"],
  ["requests/s", (one) => rate(one.requests), "number"],
  ["in/s", (one) => bytes(one.bytes_in), "number"],
  ["out/s", (one) => bytes(one.bytes_out), "number"],
  ["memory", (one) => bytes(one.memory), "number"],
  ["connections", (one) => number(one.connections), "number"],
  ["nodes", (one) => one.nodes.join(", "), "number"],
];

const waitingColumns = (by) => [
  ["client", (one) => clientLink(one.client, by)],
  ["waiting connections", (one) => one.waiting.toFixed(1), "number"],
  ["rejected/s", (one) => rate(one.rejections), "number"],
];

const keyColumns = (title) => [[title, (one) => code(one.key)], ["protocol", (one) => `${protocolName(one)} ${one.kind}`], WORK];

const expensiveRequests = (requests, by) => section("Expensive requests", [
  ["operation", (one) => code(one.operation)],
  ["protocol", protocolName],
  ["work ms", (one) => millis(one.work), "number"],
  ["seconds ago", (one) => number(one.age), "number"],
  ["client", (one) => clientLink(one.client, by), "gap long"],
  ["key", (one) => (one.key ? code(one.key) : "–"), "long"],
], requests);

const notes = ({ keys, unreachable }) => [
  "Rates cover the last two to four seconds. Work is estimated CPU time, and the work of keys comes from a sample.",
  keys ? null : "Keys are hidden, because they need the permission to read all data.",
  unreachable.length ? `This omits the clients of node ${unreachable.join(", ")}, which sends no report.` : null,
].filter(Boolean).map((text) => el("p", { class: "note" }, text));
