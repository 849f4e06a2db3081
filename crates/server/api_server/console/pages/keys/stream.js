// Reads a watch from the member. A watch carries whole values, so it ends when it would become expensive.

import { call, post } from "../../core/api.js";
import { sentence } from "../../core/format.js";

const WINDOW_MS = 5000;
const WINDOW_EVENTS_MAX = 500;
const WINDOW_BYTES_MAX = 8 << 20;
const FLOODED = "These keys change too fast to follow here. Choose a longer prefix, or use `sinew watch`.";

/**
 * Watches the part of a range that the user may read. Resolves to the reason why the watch has ended.
 * @param {string} start A binary string.
 * @param {string | null} end A binary string, or null for no end.
 * @param {AbortSignal} signal The caller must abort it afterwards.
 * @param {(result: NonNullable<WatchLine["result"]>) => void} onResult
 */
export async function streamChanges(start, end, signal, onResult) {
  // Permissions may have changed since the login.
  const { readable } = await call("session", {}, signal);
  const requests = readable.map((range) => createRequest(range, start, end)).join("");
  if (!requests) return "Your user may not read any of these keys.";
  const { body } = await post("watch", requests, signal);
  const reader = /** @type {ReadableStream} */ (body).pipeThrough(new TextDecoderStream()).getReader();
  let usage = { sinceMs: performance.now(), events: 0, bytes: 0 };
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    if (performance.now() - usage.sinceMs > WINDOW_MS)
      usage = { sinceMs: performance.now(), events: 0, bytes: partial.length };
    usage.bytes += chunk.value.length;
    const lines = chunk.value.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop() ?? "";
    for (const line of lines) {
      const { result, error } = /** @type {WatchLine} */ (JSON.parse(line));
      if (!result || result.canceled)
        return sentence(error?.message ?? result?.cancel_reason ?? "the member has cancelled it");
      usage.events += result.events?.length ?? 0;
      onResult(result);
    }
    if (usage.events > WINDOW_EVENTS_MAX || usage.bytes > WINDOW_BYTES_MAX) return FLOODED;
  }
  return "The member has closed the connection.";
}

/**
 * The request for the intersection of two ranges, or "" if they do not overlap.
 * @type {(readable: KeyRange, start: string, end: string | null) => string}
 */
function createRequest(readable, start, end) {
  const key = [atob(readable.key), start].sort()[1] || "\0";
  const limit = [readable.end && atob(readable.end), end]
    .filter((bound) => bound !== null)
    .sort()
    .at(0);
  if (limit !== undefined && limit <= key) return "";
  const range_end = limit === `${key}\0` ? "" : (limit ?? "\0");
  return JSON.stringify({ create_request: { key: btoa(key), range_end: btoa(range_end) } });
}
