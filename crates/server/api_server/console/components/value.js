// Shows one value as indented JSON, as text or as a hexadecimal dump.

import { hex, keyText, valueText } from "../core/bytes.js";
import { h, redraw } from "../core/dom.js";
import { bytes } from "../core/format.js";
import { prose } from "./feedback.js";
import { card } from "./layout.js";

const DUMP_LINE_BYTES = 16;
/** Without a limit, the indentation of deeply nested JSON would grow quadratically. */
const DEPTH_MAX = 16;
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g;

/** @type {(title: string, advice?: string) => (pair: Excerpt) => View} `advice` says how to get all of a long value. */
export function valueViewer(title, advice = "") {
  let preferred = "";

  /** @param {string} name */
  function prefer(name) {
    preferred = name;
    redraw();
  }

  return (pair) => {
    const formats = formatsOf(pair);
    const names = Object.keys(formats);
    const chosen = names.includes(preferred) ? preferred : names[0];
    const buttons = names.map((name) =>
      h("button", { "aria-pressed": String(name === chosen), onclick: () => prefer(name) }, name),
    );
    const shown = atob(pair.value).length;
    const truncation = `Showing the first ${bytes(shown)} of ${bytes(pair.value_bytes)}. ${advice}`;
    return card(
      title,
      h("div.segments", {}, buttons),
      h(
        "pre.data.value",
        { tabindex: 0, class: chosen === "Hex" && "dump" },
        formats[chosen]() || h("span.tag", {}, "empty"),
      ),
      shown < pair.value_bytes && h("footer", {}, h("p", {}, prose(truncation))),
    );
  };
}

/**
 * The formats that suit a value, with the best one first.
 * @type {(pair: Excerpt) => Record<string, () => string>}
 */
function formatsOf(pair) {
  const text = valueText(pair);
  const Hex = () => dump(atob(pair.value));
  if (text === null) return { Hex, Text: () => keyText(pair.value) };
  const plain = { Text: () => text, Hex };
  return isJsonDocument(text) ? { JSON: () => indent(text), ...plain } : plain;
}

/** @param {string} text */
function isJsonDocument(text) {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

/**
 * Changes only the white space. Parsing and printing would round 64-bit numbers and reorder fields.
 * @param {string} json
 */
function indent(json) {
  let depth = 0;
  /** @param {number} change */
  function newline(change) {
    depth += change;
    return `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  }
  return json.replace(JSON_TOKEN, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    return token === ":" ? ": " : token.trim();
  });
}

/** @param {string} binary */
function dump(binary) {
  const lines = [];
  for (let offset = 0; offset < binary.length; offset += DUMP_LINE_BYTES) {
    const line = binary.slice(offset, offset + DUMP_LINE_BYTES);
    const position = offset.toString(16).padStart(4, "0");
    lines.push(`${position}  ${hex(line).padEnd(3 * DUMP_LINE_BYTES)} ${line.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}
