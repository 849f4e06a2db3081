// Formats quantities. An unknown quantity is shown as a dash, and never as zero.

export const UNKNOWN = "–";

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const CLOCK = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const MINUTE = new Intl.DateTimeFormat("en", { timeStyle: "short", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat("en", { month: "short", day: "numeric" });
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/** @typedef {number | null | undefined} Quantity */

/** @param {Quantity} value */
export function number(value) {
  if (typeof value !== "number") return UNKNOWN;
  return value >= 100 ? WHOLE.format(value) : ROUNDED.format(Math.round(value * 100) / 100);
}

/** @param {Quantity} value */
export function bytes(value) {
  if (typeof value !== "number") return UNKNOWN;
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), BYTE_UNITS.length - 1);
  return `${number(value / 1024 ** power)} ${BYTE_UNITS[power]}`;
}

/** @param {Quantity} value */
export function cores(value) {
  return typeof value === "number" ? `${number(Math.round(1000 * value) / 10)}%` : UNKNOWN;
}

/** @param {Quantity} ms */
export function duration(ms) {
  if (typeof ms !== "number") return UNKNOWN;
  if (ms < 1000) return `${number(ms)} ms`;
  if (ms < 60_000) return `${number(ms / 1000)} s`;
  const minutes = Math.floor(ms / 60_000);
  const hours = Math.floor(minutes / 60);
  if (hours === 0) return `${minutes} min ${Math.floor(ms / 1000) % 60} s`;
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${number(Math.floor(hours / 24))} days`;
}

/** @param {number} unixMs */
export function clock(unixMs) {
  return CLOCK.format(unixMs);
}

/** @param {number} unixMs */
export function minute(unixMs) {
  return MINUTE.format(unixMs);
}

/** @param {number} unixMs */
export function moment(unixMs) {
  return `${DAY.format(unixMs)}, ${clock(unixMs)}`;
}

/** @type {(count: number, singular: string, plural?: string) => string} */
export function counted(count, singular, plural = `${singular}s`) {
  return `${number(count)} ${count === 1 ? singular : plural}`;
}

/** @param {string} text */
export function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** @param {string} message An error of the server, which may begin with the names of its sources. */
export function sentence(message) {
  return `${capitalized(message.trim().replace(/^((sinew|etcdserver|mvcc): )+|\.$/g, ""))}.`;
}
