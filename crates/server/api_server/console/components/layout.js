// The building blocks of pages.

import { h } from "../core/dom.js";

/** @type {(title: string, aside: View, ...content: View[]) => View} */
export function card(title, aside, ...content) {
  return h(
    "section.card",
    { "aria-label": title },
    h("header", {}, h("h2", {}, title), h("div.aside", {}, aside)),
    content,
  );
}

/** @param {Record<string, View>} values Figures, by their labels. */
export function figures(values) {
  return h(
    "dl.card.figures",
    {},
    Object.entries(values).map(([label, value]) => h("div", {}, h("dt", {}, label), h("dd", {}, value))),
  );
}

/**
 * A bar that illustrates the text next to it.
 * @type {(part: number, whole: number, text: View) => View}
 */
export function meter(part, whole, text) {
  return h("span.meter", {}, bar(percentage(part, whole), {}), h("span", {}, text));
}

/** @type {(label: string, done: number, total: number, detail: string) => View} */
export function progress(label, done, total, detail) {
  const percent = percentage(done, total);
  const attributes = { role: "progressbar", "aria-label": label, "aria-valuenow": percent };
  return h(
    "span.meter",
    {},
    bar(percent, attributes),
    h("span", {}, `${percent}% `, h("span.muted", {}, `· ${detail}`)),
  );
}

/** @param {Record<string, string | false | null | undefined>} links A link without an address is disabled. */
export function pager(links) {
  if (!Object.values(links).some(Boolean)) return null;
  return h(
    "footer",
    {},
    Object.entries(links).map(([label, href]) =>
      h("a.button", { href: href || null, role: "link", "aria-disabled": !href }, label),
    ),
  );
}

/** @type {(label: string, placeholder: string, value: string, search: (text: string) => void) => View} */
export function searchForm(label, placeholder, value, search) {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    search(String(new FormData(event.target).get("search")));
  }
  const input = h("input.data", {
    name: "search",
    type: "search",
    value,
    "aria-label": label,
    placeholder,
    autocapitalize: "off",
    autocomplete: "off",
    spellcheck: "false",
  });
  return h("form.search", { role: "search", onsubmit }, input, h("button.primary", {}, "Search"));
}

/** @type {(part: number, whole: number) => number} */
function percentage(part, whole) {
  return whole > 0 ? Math.min(100, Math.floor((100 * part) / whole)) : 0;
}

/** @type {(percent: number, attributes: Tag["attributes"]) => View} */
function bar(percent, attributes) {
  return h("span.bar", attributes, h("span", { style: { width: `${percent}%` } }));
}
