// Converts keys and values, which are arbitrary bytes, to text and back. A "binary" string has one byte in each
// character, as `atob` returns it, and so compares in the store's order.

/** Characters that are invisible, imitate a space, or reorder the text around them. */
const HIDDEN = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;
/** A sequence in the shape of a UTF-8 character, or another byte that is not printable ASCII. */
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g;
const DECODER = new TextDecoder("utf-8", { ignoreBOM: true });

/**
 * Writes hidden characters and invalid UTF-8 as `\xNN`, and doubles backslashes. `parseKey` is its exact inverse.
 * @param {Base64} key
 */
export function keyText(key) {
  return atob(key)
    .replaceAll("\\", "\\\\")
    .replace(SEQUENCE, (sequence) => {
      const character = DECODER.decode(toArray(sequence));
      return character.includes("\ufffd") ? escaped(sequence) : visible(character);
    });
}

/** @type {(text: string) => Base64} */
export function parseKey(text) {
  return btoa(
    encode(text).replace(/\\x([0-9a-fA-F]{2})|\\\\/g, (_, digits) =>
      digits ? String.fromCharCode(parseInt(digits, 16)) : "\\",
    ),
  );
}

/**
 * Escapes the hidden characters of a name, so that it cannot pass for another. Values are shown as written instead.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(HIDDEN, (character) => escaped(encode(character)));
}

/**
 * The value as text, or null if it is binary. A truncated value may end within a character.
 * @param {Excerpt} pair
 */
export function valueText({ value, value_bytes }) {
  const bytes = toArray(atob(value));
  if (bytes.some((byte) => byte < 9)) return null;
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });
  try {
    return decoder.decode(bytes, { stream: bytes.length < value_bytes });
  } catch {
    return null;
  }
}

/** @param {string} binary */
export function hex(binary) {
  return Array.from(binary, (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
}

/**
 * The first key after all keys with a prefix, or null if there is none.
 * @param {string} binary
 */
export function prefixEnd(binary) {
  const last = toArray(binary).findLastIndex((byte) => byte < 0xff);
  return last < 0 ? null : binary.slice(0, last) + String.fromCharCode(binary.charCodeAt(last) + 1);
}

/** @param {string} binary */
function escaped(binary) {
  return Array.from(binary, (byte) => `\\x${hex(byte)}`).join("");
}

/** @param {string} binary */
function toArray(binary) {
  return Uint8Array.from(binary, (byte) => byte.charCodeAt(0));
}

/** @param {string} text */
function encode(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}
