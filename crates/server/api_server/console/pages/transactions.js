// Open cross-partition transactions, and which of them waits for which.

import { empty, loaded, notice } from "../components/feedback.js";
import { card, figures } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { memberName } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { counted, duration, number } from "../core/format.js";
import { load } from "../core/resource.js";

const INTERVAL_MS = 3000;

/** @type {Page} */
export function transactionsPage({ signal }) {
  const listed = load("transactions", {}, { signal, intervalMs: INTERVAL_MS });
  return () => loaded(listed, content, "This page needs the role `root`.");
}

/** @param {Responses["transactions"]} response */
function content({ transactions, silent }) {
  const waiting = transactions.filter((txn) => txn.waits_for.length > 0);
  return [
    silent.length > 0 &&
      notice("warning", `The list may be incomplete: ${silent.map(memberName).join(", ")} did not respond.`),
    figures({
      Open: number(transactions.length),
      "Waiting for another": number(waiting.length),
      "Blocked writes": number(transactions.reduce((sum, txn) => sum + txn.blocked_writes, 0)),
      Oldest: duration(transactions[0]?.age_ms),
    }),
    waiting.length > 0 && card("Who waits for whom", null, waitsTable(waiting)),
    card("Open transactions", "Oldest first", openTable(transactions)),
  ];
}

/** @param {Transaction[]} waiting */
function waitsTable(waiting) {
  const waits = waiting.flatMap(({ id, parts }) =>
    parts.filter((part) => part.waits_for.length > 0).map((part) => ({ id, ...part })),
  );
  return table(waits, (wait) => `${wait.id} ${wait.partition}`, [
    ["Transaction", (wait) => identifier(wait.id)],
    ["Waits for", (wait) => wait.waits_for.map(identifier), "wide"],
    ["In partition", (wait) => wait.partition, "number"],
  ]);
}

/** @param {Transaction[]} transactions */
function openTable(transactions) {
  if (transactions.length === 0) {
    return empty(
      "No open transactions",
      "Only transactions that span partitions appear here, and most finish within milliseconds.",
    );
  }
  return table(transactions, (txn) => txn.id, [
    [
      "Transaction",
      (txn) => [identifier(txn.id), h("small", {}, txn.protocol, txn.attempts > 1 && ` · attempt ${txn.attempts}`)],
    ],
    ["State", state],
    ["Coordinator", (txn) => txn.coordinator && memberName(txn.coordinator)],
    ["Age", (txn) => duration(txn.age_ms), "number"],
    [
      "Partitions",
      (txn) =>
        txn.parts.map((part) => [
          h("span.tag", {}, `${part.partition}: ${part.step ?? (part.waits_for.length > 0 ? "waiting" : part.state)}`),
          " ",
        ]),
      "wide",
    ],
  ]);
}

/** @param {Transaction} transaction */
function state({ waits_for, blocked }) {
  return [
    waits_for.length > 0 ? badge("warning", "Waiting") : badge("info", "Running"),
    blocked > 0 && h("small", {}, `blocks ${counted(blocked, "request")}`),
  ];
}

/** @param {string} id */
function identifier(id) {
  // The IDs from one coordinator differ only at their end.
  const characters = [...visible(id)];
  return h(
    "div.data",
    {},
    h("span.muted", {}, characters.slice(0, -4).join("")),
    h("strong", {}, characters.slice(-4).join("")),
  );
}
