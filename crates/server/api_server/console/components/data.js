// Short forms of keys, values and leases, for lists.

import { hex, keyText, valueText, visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { UNKNOWN } from "../core/format.js";
import { href } from "../core/route.js";

const KEY_CHARACTERS_MAX = 160;
const PREVIEW_CHARACTERS_MAX = 52;
const PREVIEW_BYTES_MAX = 10;

/** @param {Base64} key */
export function keyLink(key) {
  const text = keyText(key);
  return h("a.data", { href: href("key", { key: text }) }, shortened(text, KEY_CHARACTERS_MAX));
}

/** @param {Base64} prefix */
export function prefixLink(prefix) {
  const text = keyText(prefix);
  return h("a.data", { href: href("keys", { prefix: text }) }, shortened(text, KEY_CHARACTERS_MAX) || "(all keys)");
}

/** @param {{ user: string, address: string }} client */
export function clientName({ user, address }) {
  return user ? `${visible(user)} at ${address}` : address;
}

/** @param {Id | null} id */
export function leaseLink(id) {
  return id ? h("a.data", { href: href("leases", { id }) }, id) : UNKNOWN;
}

/** @param {Excerpt} pair */
export function valuePreview(pair) {
  if (pair.value_bytes === 0) return h("span.tag", {}, "empty");
  const text = valueText(pair);
  if (text !== null) return h("span.data", {}, shortened(text.replace(/[\t\r\n ]+/g, " "), PREVIEW_CHARACTERS_MAX));
  const start = hex(atob(pair.value).slice(0, PREVIEW_BYTES_MAX));
  return [h("span.tag", {}, "binary"), " ", h("span.data", {}, start, pair.value_bytes > PREVIEW_BYTES_MAX && "…")];
}

/** @type {(text: string, length: number) => string} */
export function shortened(text, length) {
  return text.length > length ? `${text.slice(0, length).replace(/\p{Surrogate}$/u, "")}…` : text;
}
