// Notices, and what is shown while data is loading, missing or refused.

import { FORBIDDEN, UNREACHABLE } from "../core/api.js";
import { visible } from "../core/bytes.js";
import { cluster, memberName } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { icon } from "./icon.js";

/** @type {(tone: Tone, ...content: View[]) => View} */
export function notice(tone, ...content) {
  return h("div.notice", { class: tone }, icon(tone), h("p", {}, content));
}

/** @param {string} text A sentence with commands in backticks. */
export function prose(text) {
  return visible(text)
    .split("`")
    .map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

/** @type {(title: string, advice: string) => View} */
export function empty(title, advice) {
  return h("div.empty", {}, h("strong", {}, title), h("p", {}, prose(advice)));
}

/**
 * Shows a resource's data with `render`, and its error. `permission` says what a refused user lacks.
 * @type {<T>(resource: Resource<T>, render: (data: T) => View, permission?: string) => View}
 */
export function loaded({ data, error, reload }, render, permission) {
  if (error?.status === FORBIDDEN && permission)
    return h("div.card", {}, empty("Your user may not see this", permission));
  const isInBanner = data && error?.status === UNREACHABLE && cluster.error;
  const heading = h("strong", {}, data ? "This data is out of date. " : "The request failed. ");
  return [
    error &&
      !isInBanner &&
      notice("critical", heading, error.message, " ", h("button.link", { onclick: reload }, "Retry")),
    data ? render(data) : !error && h("p.empty.loading", {}, "Loading…"),
  ];
}

/** @param {Id[]} missing The members whose records a response lacks. */
export function missingNotice(missing) {
  const names = missing.map(memberName).sort().join(", ");
  const text = `The history of ${names} is missing: no response.`;
  return missing.length > 0 && notice("info", text);
}

/** @param {{ stale: boolean }} response */
export function staleNotice({ stale }) {
  return stale && notice("warning", "This was read from the member's local state, and may be stale.");
}
