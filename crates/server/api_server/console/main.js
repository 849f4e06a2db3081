// The entry point: establishes the session, and shows the page that the URL names.

import { loaded } from "./components/feedback.js";
import { dialog, shell } from "./components/shell.js";
import { credentials, hasToken, setToken } from "./core/api.js";
import { followCluster, forgetCluster } from "./core/cluster.js";
import { mount } from "./core/dom.js";
import { load } from "./core/resource.js";
import { currentRoute } from "./core/route.js";
import { NOT_FOUND, PAGES } from "./pages/index.js";
import { loginForm } from "./pages/login.js";

const LIVE_INTERVAL_MS = 3000;
/** For pages that need the overview only for the banner and the members' names. */
const BANNER_INTERVAL_MS = 10_000;

/** @type {Session | undefined} */
let session;
let visit = new AbortController();

/** Cancels the requests and timers of what is shown now. */
function beginVisit() {
  visit.abort();
  visit = new AbortController();
  return visit.signal;
}

function connect() {
  session = undefined;
  forgetCluster();
  const result = load(
    "session",
    {},
    {
      signal: beginVisit(),
      onResult({ data }) {
        session = data;
        showPage();
      },
    },
  );
  mount(() =>
    dialog(
      "Connecting",
      loaded(result, () => null),
    ),
  );
}

/** @param {string} [reason] */
function showLogin(reason) {
  session = undefined;
  setToken(null);
  forgetCluster();
  document.title = "Log in · Sinew";
  const form = loginForm(beginVisit(), connect, reason);
  mount(() => dialog("Log in", form()));
  document.querySelector("input")?.focus();
}

function showPage() {
  if (!session) return;
  const route = currentRoute();
  const page = PAGES.find(({ name }) => name === route.page) ?? NOT_FOUND;
  const signal = beginVisit();
  followCluster(signal, page.isLive ? LIVE_INTERVAL_MS : BANNER_INTERVAL_MS);
  const content = page.open({ params: route.params, session, signal });
  const frame = { session, pages: PAGES, page, onLogout: () => showLogin() };
  document.title = `${page.title} · ${session.member.name} · Sinew`;
  mount(() => shell(frame, content()));
}

credentials.addEventListener("expired", () =>
  showLogin(hasToken() ? "Your session has expired. Log in again." : undefined),
);
window.addEventListener("hashchange", () => {
  showPage();
  window.scrollTo(0, 0);
  // Keyboard users continue in the new content, unless the control that they used is still part of it.
  const main = document.querySelector("main");
  if (!main?.contains(document.activeElement)) main?.focus({ preventScroll: true });
});
connect();
