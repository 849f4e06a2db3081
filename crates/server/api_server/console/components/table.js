// Tables. On a narrow screen, the style sheet turns each row into a block of labelled values.

import { h } from "../core/dom.js";
import { number } from "../core/format.js";

/** Enough for all partitions. */
const ROWS_MAX = 256;

/**
 * @template T
 * @typedef {[title: string, cell: (row: T) => View, style?: "number" | "wide"] | false} Column
 */

/**
 * @template T
 * @param {T[]} rows
 * @param {(row: T) => string} keyOf Identifies a row across refreshes.
 * @param {Column<T>[]} columns Those that are `false` are left out.
 */
export function table(rows, keyOf, columns) {
  const shown = columns.filter((column) => column !== false);
  const headings = shown.map(([title, , style]) => h("th", { scope: "col", class: style }, title));
  /** @param {T} row */
  const cells = (row) => shown.map(([title, cell, style]) => h("td", { "data-label": title, class: style }, cell(row)));
  const body = rows.slice(0, ROWS_MAX).map((row) => h("tr", { key: keyOf(row) }, cells(row)));
  return [
    h("div.table", {}, h("table", {}, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, body))),
    rows.length > ROWS_MAX && h("footer", {}, `Showing the first ${ROWS_MAX} of ${number(rows.length)}.`),
  ];
}
