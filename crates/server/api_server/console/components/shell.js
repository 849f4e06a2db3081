// What surrounds every page: the navigation, the title, and the banner for an unreachable or stale member.

import { hasToken, UNREACHABLE } from "../core/api.js";
import { visible } from "../core/bytes.js";
import { cluster } from "../core/cluster.js";
import { h, redraw } from "../core/dom.js";
import { clock } from "../core/format.js";
import { href } from "../core/route.js";
import { notice } from "./feedback.js";
import { icon } from "./icon.js";
import { availability, badge } from "./status.js";
import { themeButton } from "./theme.js";

/** @import { Entry } from "../pages/index.js" */
/** @typedef {{ session: Session, pages: Entry[], page: Entry, onLogout: () => void }} Frame */

/** Only narrow screens hide the navigation in a menu. */
let isMenuOpen = false;

/** @type {(frame: Frame, content: View) => View} */
export function shell(frame, content) {
  const state = availability();
  return h(
    "div.shell",
    {},
    h(
      "header.sidebar",
      { class: isMenuOpen && "open" },
      h("button.skip", { onclick: () => document.querySelector("main")?.focus() }, "Skip to content"),
      brand(),
      h(
        "button.menu",
        { "aria-expanded": String(isMenuOpen), onclick: () => setMenu(!isMenuOpen) },
        icon("menu"),
        "Menu",
      ),
      navigation(frame),
      account(frame),
    ),
    h(
      "main",
      { tabindex: -1 },
      h("div.banner", { role: "alert" }, banner(frame.session.member.name)),
      h(
        "div.title",
        {},
        h("h1", {}, frame.page.title),
        frame.page.isLive && cluster.data && h("span.muted", {}, `Updated ${clock(cluster.receivedMs)}`),
        h("span", { role: "status" }, badge(state.tone, state.label)),
      ),
      h("div.stack", { key: frame.page.name, class: cluster.error && "outdated" }, content),
    ),
  );
}

/**
 * The frame of what is shown before there is a session.
 * @type {(title: string, content: View) => View}
 */
export function dialog(title, content) {
  return h("main.dialog", {}, brand(), h("div.card.stack", {}, h("h1", {}, title), content));
}

function brand() {
  return h("div.brand", {}, h("img", { src: "logo.svg", alt: "", width: 28, height: 28 }), "Sinew");
}

/** @param {boolean} isOpen */
function setMenu(isOpen) {
  isMenuOpen = isOpen;
  redraw();
}

/** @param {Frame} frame */
function navigation({ pages, page }) {
  const current = page.parent ?? page.name;
  /** @param {Entry} entry */
  const link = ({ name, title }) =>
    h("a.nav-item", { href: href(name), "aria-current": name === current && "page" }, icon(name), title);
  return h(
    "nav",
    { "aria-label": "Pages", onclick: () => setMenu(false) },
    pages.filter(({ parent }) => !parent).map(link),
  );
}

/** @param {Frame} frame */
function account({ session, onLogout }) {
  const facts = {
    User: session.user,
    Member: session.member.name,
    Cluster: session.cluster_id,
    History: cluster.data?.history_id,
    Version: session.version,
  };
  return h(
    "div.account",
    {},
    themeButton(),
    session.auth_enabled &&
      h("button.nav-item", { onclick: onLogout }, icon("logout"), hasToken() ? "Log out" : "Switch user"),
    h(
      "dl",
      {},
      Object.entries(facts).map(([name, value]) => value && [h("dt", {}, name), h("dd", {}, visible(value))]),
    ),
  );
}

/** @param {string} member */
function banner(member) {
  const { data, error, receivedMs } = cluster;
  const age = data ? ` The last update was at ${clock(receivedMs)}.` : "";
  if (error?.status === UNREACHABLE) {
    return notice(
      "critical",
      h("strong", {}, `Cannot reach ${member}.`),
      age,
      " Retrying; the console of another member may still work.",
    );
  }
  if (error) return notice("critical", h("strong", {}, `${member} reports an error: `), error.message, age);
  return (
    data?.stale &&
    notice(
      "warning",
      h("strong", {}, "This view may be stale."),
      ` ${member} cannot confirm its state with a quorum. If it is cut off, the other members may still be serving.`,
    )
  );
}
