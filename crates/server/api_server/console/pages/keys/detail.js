// One key: its value at a revision, and its history.

import { leaseLink, shortened, valuePreview } from "../../components/data.js";
import { empty, loaded, notice, staleNotice } from "../../components/feedback.js";
import { card, figures, pager } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { valueViewer } from "../../components/value.js";
import { FORBIDDEN, INVALID_ARGUMENT } from "../../core/api.js";
import { keyText, parseKey } from "../../core/bytes.js";
import { h } from "../../core/dom.js";
import { bytes, UNKNOWN } from "../../core/format.js";
import { load } from "../../core/resource.js";
import { href } from "../../core/route.js";
import { liveWatch } from "./watch.js";

const TITLE_CHARACTERS_MAX = 2000;

/** @typedef {{ key: string, revision?: Revision, until?: Revision }} Address `until` is where the history starts. */

/** @type {Page} */
export function keyPage({ params, signal }) {
  const key = parseKey(params.get("key") ?? "");
  /** @type {Address} */
  const address = {
    key: keyText(key),
    revision: params.get("revision") ?? undefined,
    until: params.get("until") ?? undefined,
  };
  const value = load("value", { key, revision: address.revision }, { signal });
  const versions = load("history", { key, revision: address.until }, { signal });
  const watch = liveWatch(atob(key), `${atob(key)}\0`, signal);
  const viewer = valueViewer("Value", "`sinew get` prints it all.");
  const refresh = () => [value, versions].forEach((resource) => resource.reload());
  const latest = h("a", { href: href("key", { key: address.key }) }, "Show the latest value");

  /** @param {Responses["value"]} response */
  const valueCards = (response) => [
    staleNotice(response),
    response.pair
      ? [metadata(response.pair, response.partition), viewer(response.pair)]
      : card("Value", null, empty("This key does not exist", "If it was deleted, the history shows when.")),
  ];

  return () => [
    h("div.toolbar", {}, path(address.key), h("button", { onclick: refresh }, "Refresh"), watch.button()),
    watch.view(),
    address.revision && notice("info", `This is the key as of revision ${address.revision}. `, latest),
    loaded(value, valueCards, "It needs read permission for this key."),
    value.error?.status !== FORBIDDEN &&
      value.error?.code !== INVALID_ARGUMENT &&
      loaded(versions, (page) => historyCard(page, address)),
  ];
}

/** @param {string} key Each of its directories links to a search. */
function path(key) {
  const segments = shortened(key, TITLE_CHARACTERS_MAX).split(/(?<=[^/]\/)/);
  const links = segments
    .slice(0, -1)
    .map((segment, index) =>
      h("a", { href: href("keys", { prefix: segments.slice(0, index + 1).join("") }) }, segment),
    );
  return h("p.data.path", {}, links, segments.at(-1));
}

/** @type {(pair: Pair, partition: number) => View} */
function metadata(pair, partition) {
  return figures({
    Size: bytes(pair.value_bytes),
    Version: pair.version,
    "Create revision": pair.create_revision,
    "Mod revision": pair.mod_revision,
    Partition: h("a", { href: href("map", { partition: String(partition) }) }, partition),
    Lease: leaseLink(pair.lease),
  });
}

/** @type {(page: Responses["history"], address: Address) => View} */
function historyCard({ versions, next, compacted }, address) {
  const rows = table(versions, ({ revision }) => revision, [
    [
      "Revision",
      ({ revision, pair }) => (pair ? h("a", { href: href("key", { ...address, revision }) }, revision) : revision),
    ],
    ["Change", ({ pair }) => h("span.tag", {}, !pair ? "deleted" : pair.version === 1 ? "created" : "updated")],
    ["Size", ({ pair }) => bytes(pair?.value_bytes), "number"],
    ["Value", ({ pair }) => (pair ? valuePreview(pair) : UNKNOWN), "wide"],
  ]);
  return card(
    "History",
    "Newest first",
    versions.length > 0
      ? rows
      : empty(
          "No changes found",
          next ? "Choose Older to search further back." : "The search has reached the oldest revision.",
        ),
    compacted && h("footer", {}, "Older history has been compacted."),
    pager({
      Newest: address.until && href("key", { ...address, until: null }),
      Older: next && href("key", { ...address, until: next }),
    }),
  );
}
