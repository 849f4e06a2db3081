// Hot prefixes and clients, as in `sinew top`. Each member measures the requests of its own clients.

import { keyLink, prefixLink } from "../components/data.js";
import { empty, loaded, notice } from "../components/feedback.js";
import { card, figures, meter } from "../components/layout.js";
import { table } from "../components/table.js";
import { cluster, memberName } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { bytes, counted, duration, number } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";
import { clientColumns, methods, pastClients } from "./past/clients.js";
import { pastPrefixes } from "./past/prefixes.js";

const INTERVAL_MS = 3000;
const LARGEST_KEYS_MAX = 10;

const currentPrefixes = memberPage("prefixes", (top) => [
  figures({
    ...rates(top),
    "Stored keys": number(top.stored_keys),
    "Stored data": stored(top, top.stored_bytes, bytes),
  }),
  card("Prefixes", "Busiest first, in the last ten seconds; keys and sizes are sampled once a minute", prefixes(top)),
  top.largest.length > 0 && card("Largest keys", "From a sample", largest(top.largest)),
]);

const addressesPage = memberPage("clients", (top) => [
  figures({ Connections: number(top.connections), ...rates(top) }),
  card("Open connections", "By address", clients(top.clients)),
]);

/** @type {Page} */
export function prefixesPage(visit) {
  const current = currentPrefixes(visit);
  if (!visit.session.root) return current;
  const past = pastPrefixes(visit);
  return () => [past(), current()];
}

/** @type {Page} */
export function clientsPage(context) {
  const addresses = addressesPage(context);
  if (!context.session.root) return addresses;
  const users = load("clients", {}, { signal: context.signal, intervalMs: INTERVAL_MS });
  const past = pastClients(context);
  return () => [loaded(users, busiest), past(), addresses()];
}

/** @param {Clients} response */
function busiest({ clients, silent_members }) {
  const uncounted = silent_members > 0 ? `, except ${counted(silent_members, "silent one")}` : "";
  const listed = table(clients, (row) => `${row.address} ${row.user}`, [
    ...clientColumns(),
    ["Queued", (row) => number(row.queued), "number"],
    ["Wait", (row) => duration(row.wait_ms), "number"],
    ["Methods", methods, "wide"],
  ]);
  const content = clients.length > 0 ? listed : empty("No recent requests", "Generate some load with `sinew bench`.");
  return card("Busiest clients", `In the last ten seconds, by user and address, on all members${uncounted}`, content);
}

/** @type {(name: string, render: (top: Top) => View) => Page} */
function memberPage(name, render) {
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = (event) => location.assign(href(name, { member: event.target.value }));
  return ({ params, session, signal }) => {
    const member = params.get("member") ?? "";
    const top = load("top", member ? { member } : {}, { signal, intervalMs: INTERVAL_MS });
    return () => {
      const options = cluster.data?.nodes.map(({ id }) => h("option", { key: id, value: id }, memberName(id)));
      options?.unshift(h("option", { key: "all", value: "" }, "all members"));
      const silent = top.data?.silent_members ?? 0;
      return [
        session.root &&
          options &&
          h(
            "label.toolbar",
            {},
            "Requests of the last ten seconds, received by",
            h("select", { value: member, onchange }, options),
          ),
        silent > 0 && notice("info", `The sums lack ${counted(silent, "member")} that did not respond.`),
        loaded(top, render, "This page needs the role `root`."),
      ];
    };
  };
}

/** @param {Top} top */
function rates(top) {
  return { "Reads per second": number(top.reads_per_second), "Writes per second": number(top.writes_per_second) };
}

/** @type {(top: Top, amount: number, format: (amount: number) => string) => string} */
function stored(top, amount, format) {
  return top.estimated ? `~${format(Number(amount.toPrecision(2)))}` : format(amount);
}

/** @param {Top} top */
function prefixes(top) {
  const listed = top.prefixes;
  if (listed.length === 0) return empty("No keys or requests yet", "Generate some load with `sinew bench`.");
  const rows = listed.map((row) => ({ ...row, rate: row.reads_per_second + row.writes_per_second }));
  rows.sort((a, b) => b.rate - a.rate || b.bytes - a.bytes);
  return table(rows, (row) => row.prefix, [
    ["Prefix", (row) => prefixLink(row.prefix)],
    ["Requests/s", (row) => meter(row.rate, rows[0].rate, number(row.rate)), "wide"],
    ["Reads/s", (row) => number(row.reads_per_second), "number"],
    ["Writes/s", (row) => number(row.writes_per_second), "number"],
    ["Written/s", (row) => bytes(row.written_bytes_per_second), "number"],
    ["Keys", (row) => stored(top, row.keys, number), "number"],
    ["Size", (row) => stored(top, row.bytes, bytes), "number"],
  ]);
}

/** @param {Top["largest"]} keys */
function largest(keys) {
  return table(keys.slice(0, LARGEST_KEYS_MAX), (row) => row.key, [
    ["Key", (row) => keyLink(row.key)],
    ["Size", (row) => bytes(row.bytes), "number"],
  ]);
}

/** @param {Top["clients"]} listed */
function clients(listed) {
  if (listed.length === 0) return empty("No clients", "Clients may be connected to another member.");
  const rows = listed.toSorted((a, b) => b.calls_per_second - a.calls_per_second);
  return table(rows, (row) => row.address, [
    ["Address", (row) => h("span.data", {}, row.address)],
    ["Calls/s", (row) => meter(row.calls_per_second, rows[0].calls_per_second, number(row.calls_per_second)), "wide"],
    ["Connections", (row) => number(row.connections), "number"],
    ["Watches", (row) => number(row.watches), "number"],
  ]);
}
