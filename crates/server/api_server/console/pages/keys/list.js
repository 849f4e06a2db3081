// The key browser: one page of the keys and directories under a prefix that the user may read.

import { keyLink, prefixLink, shortened, valuePreview } from "../../components/data.js";
import { empty, loaded, notice, staleNotice } from "../../components/feedback.js";
import { card, pager, searchForm } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { keyText, parseKey, prefixEnd } from "../../core/bytes.js";
import { h } from "../../core/dom.js";
import { bytes, counted } from "../../core/format.js";
import { load } from "../../core/resource.js";
import { href } from "../../core/route.js";
import { liveWatch } from "./watch.js";

const RANGES_MAX = 20;
const SEGMENT_CHARACTERS_MAX = 40;

/**
 * The address of the previous page, by the address of a page of the current search. Keys can be listed only forwards.
 * @type {Map<string, string>}
 */
const previousPages = new Map();

/** @type {Page} */
export function keysPage({ params, session, signal }) {
  const prefix = params.get("prefix") ?? "";
  const from = params.get("from") ?? "";
  const flat = params.get("flat");
  const address = href("keys", { prefix, flat, from });
  /** @param {Base64} next */
  const nextAddress = (next) => href("keys", { prefix, flat, from: keyText(next) });
  if (!from) previousPages.clear();
  const keys = load(
    "keys",
    { prefix: parseKey(prefix), from: parseKey(from), directories: !flat },
    {
      signal,
      onResult: ({ data }) => data?.next && previousPages.set(nextAddress(data.next), address),
    },
  );
  const start = atob(parseKey(prefix));
  const watch = liveWatch(start, prefixEnd(start), signal);

  /** @param {string} wanted */
  function search(wanted) {
    if (wanted === prefix && !from) keys.reload();
    else location.hash = href("keys", { prefix: wanted, flat });
  }

  return () => [
    h(
      "div.toolbar",
      {},
      searchForm("Key prefix", "Prefix, such as /app/", prefix, search),
      h("button", { onclick: keys.reload }, "Refresh"),
      watch.button(),
    ),
    !session.root && permissions(session.readable),
    watch.view(),
    path(prefix, flat),
    loaded(keys, (page) => [
      staleNotice(page),
      card(
        "Results",
        `${page.count === null ? "Continued" : counted(page.count, "key")} at revision ${page.revision}`,
        page.pairs.length + page.directories.length > 0 ? entriesTable(page) : noKeys(prefix || from, session),
        pager({
          First: from && href("keys", { prefix, flat }),
          Previous: previousPages.get(address),
          Next: page.next && nextAddress(page.next),
        }),
      ),
    ]),
  ];
}

/**
 * Links to the directories above a prefix, and to the other form of the list.
 * @type {(prefix: string, flat: string | null) => View}
 */
function path(prefix, flat) {
  const links = [...prefix.matchAll(/(?:^\/)?[^/]*\//g)].map(({ 0: segment, index }) => {
    const address = href("keys", { prefix: prefix.slice(0, index + segment.length), flat });
    return [h("span.muted", {}, "›"), h("a.data", { href: address }, shortened(segment, SEGMENT_CHARACTERS_MAX))];
  });
  const other = href("keys", { prefix, flat: flat ? null : "1" });
  return h(
    "div.toolbar.directories",
    {},
    h("a", { href: href("keys", { flat }) }, "All keys"),
    links,
    h("a.button", { href: other }, flat ? "Show directories" : "Show a flat list"),
  );
}

/** @param {Responses["keys"]} page */
function entriesTable({ pairs, directories }) {
  const rows = [...directories.map((key) => ({ key, pair: null })), ...pairs.map((pair) => ({ key: pair.key, pair }))];
  rows.sort((a, b) => (atob(a.key) < atob(b.key) ? -1 : 1));
  /** @param {Pair} pair */
  const name = ({ key, lease }) => [keyLink(key), lease && [" ", h("span.tag", {}, "leased")]];
  return table(rows, (row) => row.key, [
    ["Key", ({ key, pair }) => (pair ? name(pair) : h("strong", {}, prefixLink(key))), "wide"],
    ["Value", ({ pair }) => (pair ? valuePreview(pair) : h("span.tag", {}, "directory")), "wide"],
    pairs.length > 0 && ["Size", ({ pair }) => pair && bytes(pair.value_bytes), "number"],
    pairs.length > 0 && ["Version", ({ pair }) => pair?.version, "number"],
    pairs.length > 0 && ["Revision", ({ pair }) => pair?.mod_revision, "number"],
  ]);
}

/** @type {(search: string, session: Session) => View} */
function noKeys(search, { root }) {
  if (!root) return empty("No keys", "There are no keys here that your user may read.");
  if (search)
    return empty("No keys", "A prefix is case-sensitive, and includes any leading slash. Write a byte as `\\xNN`.");
  return empty("The store is empty", "Write a first key with `sinew put greeting hello`.");
}

/** @param {KeyRange[]} readable */
function permissions(readable) {
  if (readable.length === 0) return notice("info", "Your user may not read any keys. Ask an administrator for a role.");
  const ranges = readable.slice(0, RANGES_MAX).map((range, index) => [index > 0 && ", ", rangeLink(range)]);
  return notice(
    "info",
    "Your user may read ",
    ranges,
    readable.length > RANGES_MAX && ` and ${readable.length - RANGES_MAX} more`,
  );
}

/** @param {KeyRange} range */
function rangeLink({ key, end }) {
  if (end === null && atob(key) <= "\0") return "all keys";
  if (end !== null && atob(end) === `${atob(key)}\0`) return keyLink(key);
  if (end !== null && atob(end) === prefixEnd(atob(key))) return prefixLink(key);
  return h("a.data", { href: href("keys", { from: keyText(key) }) }, `[${keyText(key)}, ${end ? keyText(end) : "…"})`);
}
