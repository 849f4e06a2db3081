// The form that exchanges a name and a password for a token.

import { notice } from "../components/feedback.js";
import { call, requestError, setToken } from "../core/api.js";
import { h, redraw } from "../core/dom.js";

/** @type {(signal: AbortSignal, onLogin: () => void, reason?: string) => () => View} */
export function loginForm(signal, onLogin, reason) {
  let message = reason && notice("info", reason);
  let isBusy = false;

  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    redraw();
    try {
      setToken((await call("login", Object.fromEntries(new FormData(event.target)), signal)).token);
      onLogin();
    } catch (cause) {
      message = notice("critical", h("strong", {}, "Login failed. "), requestError(cause).message);
    }
    isBusy = false;
    redraw();
  }

  return () =>
    h(
      "form.stack",
      { onsubmit },
      h("div", { role: "alert" }, message ?? h("p.muted", {}, "This cluster requires authentication.")),
      h(
        "label",
        {},
        "User",
        h("input", { name: "name", autocomplete: "username", autocapitalize: "off", required: true }),
      ),
      h("label", {}, "Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
      h("button.primary", {}, isBusy ? "Logging in…" : "Log in"),
    );
}
