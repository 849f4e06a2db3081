// The live watch: its button, and the list of the latest changes.

import { keyLink, valuePreview } from "../../components/data.js";
import { empty, notice, prose } from "../../components/feedback.js";
import { card } from "../../components/layout.js";
import { badge } from "../../components/status.js";
import { table } from "../../components/table.js";
import { requestError } from "../../core/api.js";
import { h, redraw } from "../../core/dom.js";
import { clock, UNKNOWN } from "../../core/format.js";
import { streamChanges } from "./stream.js";

const CHANGES_MAX = 50;
const PREVIEW_BYTES_MAX = 256;
const REDRAW_DELAY_MS = 1000;

/** @typedef {{ id: string, time: string, revision: Revision, kind: string, key: View, value: View }} Change */

/** @type {(start: string, end: string | null, signal: AbortSignal) => { button: () => View, view: () => View }} */
export function liveWatch(start, end, signal) {
  /** @type {AbortController | null} */
  let running = null;
  /** @type {Change[] | null} Newest first, and null until the member has confirmed the watch. */
  let changes = null;
  let stopReason = "";
  let timer = 0;

  async function run() {
    running = new AbortController();
    const active = AbortSignal.any([signal, running.signal]);
    changes = null;
    stopReason = "";
    redraw();
    const reason = await streamChanges(start, end, active, record).catch((cause) => requestError(cause).message);
    if (!active.aborted) stop(reason);
  }

  /** @param {NonNullable<WatchLine["result"]>} result */
  function record(result) {
    changes = [...changesOf(result), ...(changes ?? [])].slice(0, CHANGES_MAX);
    timer ||= window.setTimeout(() => {
      timer = 0;
      redraw();
    }, REDRAW_DELAY_MS);
  }

  /** @param {string} reason */
  function stop(reason) {
    running?.abort();
    running = null;
    stopReason = reason;
    redraw();
  }

  return {
    button: () => h("button", { onclick: running ? () => stop("") : run }, running ? "Stop watching" : "Watch live"),
    view: () => [
      stopReason && notice("warning", h("strong", {}, "The watch has stopped. "), prose(stopReason)),
      changes && changesCard(changes, running !== null),
    ],
  };
}

/** @type {(result: NonNullable<WatchLine["result"]>) => Change[]} */
function changesOf({ events = [] }) {
  return events
    .slice(-CHANGES_MAX)
    .reverse()
    .map(({ type, kv }) => {
      const value = atob(kv.value ?? "");
      const preview = { value: btoa(value.slice(0, PREVIEW_BYTES_MAX)), value_bytes: value.length };
      return {
        id: `${kv.mod_revision} ${kv.key}`,
        time: clock(Date.now()),
        revision: kv.mod_revision,
        kind: type === "DELETE" ? "delete" : "put",
        key: keyLink(kv.key),
        value: type === "DELETE" ? UNKNOWN : valuePreview(preview),
      };
    });
}

/** @type {(changes: Change[], isRunning: boolean) => View} */
function changesCard(changes, isRunning) {
  const rows = table(changes, (change) => change.id, [
    ["Key", (change) => change.key, "wide"],
    ["Value", (change) => change.value, "wide"],
    ["Change", (change) => h("span.tag", {}, change.kind)],
    ["Revision", (change) => change.revision, "number"],
    ["Received", (change) => change.time, "number"],
  ]);
  return card(
    "Live changes",
    [
      changes.length === CHANGES_MAX && `The latest ${CHANGES_MAX}`,
      isRunning ? badge("good", "Watching") : badge("neutral", "Stopped"),
    ],
    changes.length > 0
      ? h("div.changes", {}, rows)
      : empty("No changes yet", "Puts and deletes appear here while the watch runs."),
  );
}
