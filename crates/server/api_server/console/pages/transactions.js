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
function content({ transactions, silent, unavailable }) {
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
    card("Open transactions", "Oldest first", openTable(transactions, unavailable)),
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

/** @type {(transactions: Transaction[], unavailable: number[]) => View} */
function openTable(transactions, unavailable) {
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
    ["State", (txn) => state(txn, unavailable)],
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

/** @type {(transaction: Transaction, unavailable: number[]) => View} */
function state(transaction, unavailable) {
  const lost = transaction.parts.filter(({ partition }) => unavailable.includes(partition));
  return [
    stateBadge(transaction, lost.length > 0),
    lost.map(({ partition }) => h("small", {}, `partition ${partition} is unavailable`)),
    transaction.blocked > 0 && h("small", {}, `blocks ${counted(transaction.blocked, "request")}`),
  ];
}

/**
 * One partition that knows the outcome is enough. A transaction stays open until all have finished it.
 * @type {(transaction: Transaction, isStalled: boolean) => View}
 */
function stateBadge({ parts, waits_for }, isStalled) {
  if (parts.some(({ state }) => state === "aborted")) return badge("neutral", "Aborted");
  if (parts.some(({ state }) => state === "committed")) return badge(isStalled ? "warning" : "good", "Committed");
  if (waits_for.length > 0) return badge("warning", "Waiting");
  return isStalled ? badge("critical", "Stalled") : badge("info", "Running");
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
