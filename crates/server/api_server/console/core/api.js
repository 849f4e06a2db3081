// Sends requests to the member that served the page, with the user's token.

/** Longer than the member's own timeout, whose error says more. */
const TIMEOUT_MS = 8000;
const TOKEN = "sinew-token";

export const UNREACHABLE = 0;
export const UNAUTHENTICATED = 401;
export const FORBIDDEN = 403;

/** Dispatches "expired" when the member no longer accepts the user's credentials. */
export const credentials = new EventTarget();

export class RequestError extends Error {
  /**
   * @param {number} status An HTTP status, or UNREACHABLE.
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @param {unknown} cause Whatever sending a request or reading its response has thrown. */
export function requestError(cause) {
  return cause instanceof RequestError ? cause : new RequestError(UNREACHABLE, "The member does not respond.");
}

/** @param {string | null} token Kept until the tab is closed. */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem(TOKEN);
  else sessionStorage.setItem(TOKEN, token);
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/** @type {<N extends keyof Responses>(name: N, request: object, signal: AbortSignal) => Promise<Responses[N]>} */
export async function call(name, request, signal) {
  const limited = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
  return (await post(name, JSON.stringify(request), limited)).json();
}

/** @type {(name: string, body: string, signal: AbortSignal) => Promise<Response>} */
export async function post(name, body, signal) {
  const token = sessionStorage.getItem(TOKEN);
  const response = await fetch(`api/${name}`, {
    method: "POST",
    headers: token ? { Authorization: token } : {},
    body,
    signal,
  });
  if (response.ok) return response;
  const error = await readError(response);
  if (error.status === UNAUTHENTICATED && name !== "login") credentials.dispatchEvent(new Event("expired"));
  throw error;
}

/** @param {Response} response */
async function readError(response) {
  if (response.headers.get("Content-Type")?.includes("json")) {
    const body = await response.json();
    return new RequestError(response.status, body.message ?? body.error.message);
  }
  if (response.status >= 500) return new RequestError(UNREACHABLE, `A proxy responded with status ${response.status}.`);
  return new RequestError(response.status, await response.text());
}
