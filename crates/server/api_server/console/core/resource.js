// Keeps the result of a request up to date. Nothing is sent while the tab is hidden or after the page has been left.

import { call, FORBIDDEN, NOT_FOUND, requestError, UNREACHABLE } from "./api.js";
import { redraw } from "./dom.js";

const RETRY_INTERVAL_MS = 3000;

/**
 * Sends a request until it succeeds or is refused, and repeats it if `intervalMs` is given.
 * @template {keyof Responses} N
 * @param {N} name
 * @param {object} request
 * @param {{ signal: AbortSignal, intervalMs?: number, onResult?: (result: Resource<Responses[N]>) => void }} options
 */
export function load(name, request, { signal, intervalMs, onResult }) {
  /** @type {Resource<Responses[N]>} */
  const resource = { reload };
  let timer = 0;
  let isBusy = false;

  async function reload() {
    clearTimeout(timer);
    if (isBusy || signal.aborted) return;
    if (document.hidden) return document.addEventListener("visibilitychange", reload, { once: true, signal });
    isBusy = true;
    let delayMs = intervalMs;
    try {
      resource.data = await call(name, request, signal);
      resource.error = undefined;
    } catch (cause) {
      resource.error = requestError(cause);
      const { status, code } = resource.error;
      const isTransient = status === UNREACHABLE || status === 429 || status >= 500;
      delayMs = isTransient ? RETRY_INTERVAL_MS : undefined;
      if (status === FORBIDDEN || code === NOT_FOUND) resource.data = undefined;
    }
    isBusy = false;
    if (signal.aborted) return;
    if (delayMs) timer = window.setTimeout(reload, delayMs);
    onResult?.(resource);
    redraw();
  }

  reload();
  return resource;
}
