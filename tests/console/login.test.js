// The console with authentication on.

import assert from "node:assert/strict";
import { card, click, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";

const ROOT = "--user=root:secret";
const READABLE = ["/app/a", "/app/b", "/shared/motd"];
const HIDDEN = ["/payroll/boss", "/shared/motd2"];

const { cluster, check } = suite(async (cluster) => {
  await cluster.start(1, "--bcrypt-cost=4");
  for (const key of [...READABLE, ...HIDDEN]) await cluster.put(key, HIDDEN.includes(key) ? "classified" : "public");
  const commands = [
    "user add root:secret",
    "user grant-role root root",
    "user add alice:secret",
    "role add app",
    "role grant-permission app read /app/ --prefix",
    "role grant-permission app read /shared/motd",
    "user grant-role alice app",
    "auth enable",
  ];
  for (const command of commands) await cluster.run(...command.split(" "));
});

/** @type {(tab: import("playwright-core").Page, user: string, password?: string) => Promise<void>} */
async function logIn(tab, user, password = "secret") {
  await tab.getByLabel("User").fill(user);
  await tab.getByLabel("Password").fill(password);
  await tab.keyboard.press("Enter");
}

check("nothing is shown before login or after logout", async (tab) => {
  await tab.goto("/console#/keys");
  await logIn(tab, "root", "wrong");
  await shows(tab.getByRole("alert"), /Login failed/);
  assert.doesNotMatch(await tab.content(), /node1|\/app\/|classified/);
  await assertUsable(tab);
  await logIn(tab, "root");
  await lists(card(tab, "Results"), "Key", [...READABLE, ...HIDDEN].sort());
  await click(tab, "Log out");
  assert.doesNotMatch(await tab.content(), /node1|\/app\/|classified/);
  await tab.reload();
  await tab.getByLabel("Password").waitFor();
});

check("a restricted user sees and watches only their keys", async (tab) => {
  await tab.goto("#/keys");
  await logIn(tab, "alice");
  await lists(card(tab, "Results"), "Key", READABLE);
  await shows(tab.locator(".notice"), /may read \/app\/, \/shared\/motd$/);
  await click(tab, "Watch live");
  await shows(card(tab, "Live changes"), /Watching/);
  for (const key of HIDDEN) await cluster.run("put", key, "classified", ROOT);
  for (const key of READABLE) await cluster.run("put", key, "changed", ROOT);
  await lists(
    card(tab, "Live changes"),
    "Value",
    READABLE.map(() => "changed"),
  );
  for (const page of ["key?key=/payroll/boss", "prefixes", "clients", "transactions"]) {
    await click(tab, "Overview");
    await shows(card(tab, "Members"), /node1/);
    await tab.goto(`#/${page}`);
    await shows(tab.locator("main"), /Your user may not see this/);
    assert.doesNotMatch(await tab.content(), /classified/);
  }
});

check("a token that is no longer valid leads back to the login", async (tab) => {
  await cluster.run("user", "add", "bob:secret", ROOT);
  await tab.goto("#/overview");
  await logIn(tab, "bob");
  await shows(card(tab, "Members"), /node1/);
  await cluster.run("user", "delete", "bob", ROOT);
  await shows(tab.getByRole("alert"), /session has expired/);
  assert.doesNotMatch(await tab.content(), /node1/);
});
