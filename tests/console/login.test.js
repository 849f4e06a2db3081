// The console with authentication on.

import assert from "node:assert/strict";
import { card, click, logIn, open, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { eventually } from "./support/cluster.js";

const ROOT = "--user=root:secret";
const READABLE = ["/app/a", "/app/b", "/shared/motd"];
const HIDDEN = ["/payroll/boss", "/shared/motd2"];
/** A user name and a prefix with markup, and with a character that reverses the text after it. */
const HOSTILE = "<img/src=x>\u202eeve";
const HOSTILE_SHOWN = String.raw`<img/src=x>\xe2\x80\xaeeve`;

const { cluster, check } = suite(async (cluster) => {
  await cluster.start(1, "--bcrypt-cost=4", "--warning-unary-request-duration=1us");
  for (const key of [...READABLE, ...HIDDEN]) await cluster.put(key, HIDDEN.includes(key) ? "classified" : "public");
  await cluster.lease(0xa1, "/mail/lock/a1");
  await cluster.lease(0xb2, "/vault/lock/b2");
  await cluster.lease(0xc3);
  const commands = [
    "user add root:secret",
    "user grant-role root root",
    "user add alice:secret",
    "role add app",
    "role grant-permission app read /app/ --prefix",
    "role grant-permission app read /shared/motd",
    "user grant-role alice app",
    `user add ${HOSTILE}:secret`,
    `user grant-role ${HOSTILE} app`,
    "limit set app --prefix=/app/ --keys=10",
    `limit set hostile-prefix --prefix=${HOSTILE} --bytes=1MiB`,
    `limit set hostile-user --client-user=${HOSTILE} --write-bytes-per-second=1000KiB`,
    "queue create mail",
    "queue create payroll",
    "queue add mail hello --id=order-7",
    "queue schedule mail digest --every=8760h",
    "queue schedule payroll salaries --every=8760h",
    "user add producer:secret",
    "role add mail",
    "role grant-permission mail read sinew-jobs/mail: --prefix",
    "role grant-permission mail read /mail/ --prefix",
    "user grant-role producer mail",
    "auth enable",
  ];
  for (const command of commands) await cluster.run(...command.split(" "));
});

check("nothing is shown before login or after logout", async (tab) => {
  await tab.goto("/console#/keys?flat=1&prefix=/");
  await logIn(tab, "root", "wrong");
  await shows(tab.getByRole("alert"), /Login failed/);
  assert.doesNotMatch(await tab.content(), /node1|\/app\/|classified/);
  await assertUsable(tab);
  await logIn(tab, "root");
  await lists(
    card(tab, "Results"),
    "Key",
    [...READABLE, ...HIDDEN, "/mail/lock/a1 leased", "/vault/lock/b2 leased"].sort(),
  );
  await click(tab, "Log out");
  assert.doesNotMatch(await tab.content(), /node1|\/app\/|classified/);
  await tab.reload();
  await tab.getByLabel("Password").waitFor();
});

check("a restricted user sees and watches only their keys", async (tab) => {
  await tab.goto("#/keys");
  await logIn(tab, "alice");
  await lists(card(tab, "Results"), "Key", ["/app/", "/shared/"]);
  await click(tab, "Show a flat list");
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
  for (const page of [
    "key?key=/payroll/boss",
    "prefixes",
    "clients",
    "slow",
    "limits",
    "transactions",
    "tasks?name=mail",
  ]) {
    await click(tab, "Overview");
    await shows(card(tab, "Members"), /node1/);
    await tab.goto(`#/${page}`);
    await shows(tab.locator("main"), /Your user may not see this/);
    assert.doesNotMatch(await tab.content(), /classified|Busiest clients|request failed|hostile/);
  }
});

check("a restricted user sees the charts, the resources and the events, but no clients", async (tab) => {
  await tab.goto("#/overview");
  await logIn(tab, "alice");
  await shows(card(tab, "Members"), /Disk: .* free of/);
  await shows(card(tab, "Latest events"), /\d\d:\d\d:\d\d/);
  assert.doesNotMatch(await tab.content(), /who caused|request failed|hostile/);
  await click(tab, "See all events");
  await shows(card(tab, "All events"), /node1/);
  assert.doesNotMatch(await tab.content(), /img\/src/);
  await click(tab, "Map");
  await shows(card(tab, "Nodes and zones"), /CPU .* memory/);
  await click(tab, "Leases and locks");
  await shows(card(tab, "Leases"), /No leases/);
});

check("the user of one queue sees it and its tasks, and no other", async (tab) => {
  await tab.goto("#/jobs");
  await logIn(tab, "producer");
  await lists(card(tab, "Queues"), "Queue", ["mail"]);
  await lists(card(tab, "Schedules"), "Schedule", ["mail:digest"]);
  await lists(card(tab, "Schedules"), "Times", ["Every 365 days"]);
  await click(tab, "mail");
  await lists(card(tab, "All tasks of mail"), "Task", ["order-7"]);
  await open(tab, "jobs?failed=mail");
  await shows(card(tab, "Failed tasks of mail"), /No tasks found/);
  for (const name of ["payroll", "absent"]) {
    await open(tab, `tasks?name=${name}`);
    await shows(tab.locator("main"), /Your user may not see this/);
  }
});

check("a user sees their own leases and locks among those of others", async (tab) => {
  await tab.goto("#/leases");
  await logIn(tab, "producer");
  await lists(card(tab, "Leases"), "Lease", ["a1"]);
  await lists(card(tab, "Locks and elections"), "Name", ["/mail/lock"]);
  assert.doesNotMatch(await tab.content(), /vault/);
});

check("limits show their usage, and their subjects as text", async (tab) => {
  await tab.goto("#/limits");
  await logIn(tab, "root");
  await lists(card(tab, "Limits"), "Applies to", ["/app/", HOSTILE_SHOWN, `user ${HOSTILE_SHOWN}`]);
  await lists(card(tab, "Limits"), "Usage", [
    "keys 2 of 10",
    "bytes 0 B of 1 MiB",
    "write-bytes-per-second 0 B of 1,000 KiB",
  ]);
  await assertUsable(tab);
});

check("the busiest clients include a user, whose name is shown as text", async (tab) => {
  await tab.goto("#/clients");
  await logIn(tab, "root");
  await cluster.run("get", "/app/a", `--user=${HOSTILE}:secret`);
  await shows(
    card(tab, "Busiest clients").getByRole("row").filter({ hasText: HOSTILE_SHOWN }),
    /127\.0\.0\.1.*KV\/Range/s,
  );
  await assertUsable(tab);
});

check("a slow request names its user and its key as text", async (tab) => {
  await tab.goto("#/slow");
  await logIn(tab, "root");
  await card(tab, "Recent slow requests").waitFor();
  // The log's rate limit may omit the request.
  await eventually(async () => {
    await cluster.run("get", "/app/<b>", `--user=${HOSTILE}:secret`);
    await open(tab, "slow");
    const rows = await tab.getByRole("row").filter({ hasText: HOSTILE_SHOWN }).allInnerTexts();
    assert.match(rows.join(), /on node1\s+KV\/Range\s+\/app\/<b>.* at 127\.0\.0\.1:\d+\s+OK/s);
  });
  await assertUsable(tab);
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
