// Notices, and what is shown while data is loading, missing or refused.

import { FORBIDDEN, INVALID_ARGUMENT, NOT_FOUND, UNREACHABLE } from "../core/api.js";
import { visible } from "../core/bytes.js";
import { cluster, memberName } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { clock } from "../core/format.js";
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

/** @type {(title: string, advice: string) => View} */
function absent(title, advice) {
  return h("div.card", {}, empty(title, advice));
}

/**
 * Shows a resource's data with `render`, and its error. `permission` says what a refused user lacks.
 * @type {<T>(resource: Resource<T>, render: (data: T) => View, permission?: string) => View}
 */
export function loaded({ data, error, reload }, render, permission) {
  if (error?.status === FORBIDDEN && permission) return absent("Your user may not see this", permission);
  if (error?.code === NOT_FOUND) return absent("Not found", error.message);
  if (error?.code === INVALID_ARGUMENT)
    return absent(
      "This address is not valid",
      "Check the address or your search, or choose a page from the navigation.",
    );
  const isInBanner = data && error?.status === UNREACHABLE && cluster.error;
  const heading = h("strong", {}, data ? "This data is out of date. " : "The request failed. ");
  return [
    error &&
      !isInBanner &&
      notice("critical", heading, error.message, " ", h("button.link", { onclick: reload }, "Retry")),
    data ? render(data) : !error && h("p.empty.loading", {}, "Loading…"),
  ];
}

/** @param {Missing[]} missing The members whose records a response lacks. */
export function missingNotice(missing) {
  const restarted = missing.flatMap(({ member, until_unix_ms: until }) =>
    until === null ? [] : `${memberName(member)} at ${clock(until)}`,
  );
  const silent = missing.filter(({ until_unix_ms }) => until_unix_ms === null).map(({ member }) => memberName(member));
  return [
    silent.length > 0 && notice("info", `The history of ${silent.sort().join(", ")} is missing: no response.`),
    restarted.length > 0 &&
      notice("info", `A member's statistics from before its start are missing: ${restarted.sort().join(", ")}.`),
  ];
}

/** @param {{ stale: boolean }} response */
export function staleNotice({ stale }) {
  return stale && notice("warning", "This was read from the member's local state, and may be stale.");
}
