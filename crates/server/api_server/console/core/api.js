// Sends requests to the member that served the page, with the user's token.

import { sentence } from "./format.js";

/** Longer than the member's own timeout, whose error says more. */
const TIMEOUT_MS = 8000;
const TOKEN = "sinew-token";

export const UNREACHABLE = 0;
export const UNAUTHENTICATED = 401;
export const FORBIDDEN = 403;

/** The gRPC codes of errors that the address of a page causes. */
export const INVALID_ARGUMENT = 3;
export const NOT_FOUND = 5;

/** Dispatches "expired" when the member no longer accepts the user's credentials. */
export const credentials = new EventTarget();

export class RequestError extends Error {
  /**
   * @param {number} status An HTTP status, or UNREACHABLE.
   * @param {string} message A whole sentence.
   * @param {number} [code] The gRPC code, if the member has sent one.
   */
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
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
  const { status, headers } = response;
  const type = headers.get("Content-Type") ?? "";
  if (type.includes("json")) {
    const body = await response.json();
    const { message, code } = body.message ? body : body.error;
    return new RequestError(status, sentence(message), code);
  }
  // The member refuses an origin or a host name in plain text. A proxy usually sends a whole page.
  if (status < 500 && type.includes("text/plain")) return new RequestError(status, sentence(await response.text()));
  return new RequestError(status < 500 ? status : UNREACHABLE, `A proxy responded with status ${status}.`);
}
