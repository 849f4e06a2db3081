// The pages about activity, and what holds for every page.

import assert from "node:assert/strict";
import { card, click, open, PAGES, search, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { eventually } from "./support/cluster.js";
import { floodedHour, lockWait, lostPartition, storedPrefix } from "./support/synthetic.js";
import { populate, startLoad } from "./support/workload.js";

const { cluster, check } = suite(async (cluster) => {
  await cluster.start(1);
  await populate(cluster);
  await Promise.all(Array.from({ length: 200 }, (_, index) => cluster.put(`shop/cart/${index}`, "")));
  startLoad(cluster, 20);
});

check("the charts, hot prefixes and clients show the load", async (tab) => {
  await open(tab, "overview");
  await card(tab, "Members").getByText("node1").selectText();
  await card(tab, "Requests").locator(".chart .series-0[d*=L]").waitFor({ state: "attached" });
  await shows(card(tab, "Requests"), /Reads\s+[1-9]/);
  await shows(card(tab, "Members"), /[\d.]+ MiB.*Disk: [\d.,]+ .iB free of [\d.,]+ .iB/s);
  await shows(card(tab, "Latency"), /Write p99\s+[\d.]+ m?s/);
  assert.equal(await tab.evaluate(() => String(getSelection())), "node1", "the selection survives updates");
  await click(tab, "Hot prefixes");
  await shows(card(tab, "Prefixes"), /last ten seconds.*^\/orders\/\S+\s+[1-9].*^\/config\//ms);
  await click(tab, "Clients");
  await shows(card(tab, "Busiest clients"), /127\.0\.0\.1\s+[1-9]/);
  await shows(card(tab, "Open connections"), /127\.0\.0\.1\s+[1-9]/);
});

check("a flood ten minutes ago is in the charts when the page opens, with its user and its time", async (tab) => {
  const markup = "<img class=injected src=logo.svg>";
  const hour = floodedHour(markup, markup);
  for (const [name, json] of Object.entries(hour))
    await tab.route(`**/api/${name}`, (route) => route.fulfill({ json }));
  await open(tab, "overview");
  const chart = card(tab, "Requests").locator(".chart");
  await eventually(async () => assert.match(String(await chart.getAttribute("aria-label")), /peak of 9,000/));
  await chart.locator(".marker.warning[d^=M8]").waitFor({ state: "attached" });
  await lists(card(tab, "Latest events"), "Event", [markup]);
  await shows(tab.locator(".notice"), /history of f+01 is missing/);
  await tab.getByLabel("Period of the charts").selectOption("5");
  await eventually(async () => assert.doesNotMatch(String(await chart.getAttribute("aria-label")), /9,000/));

  await click(tab, "See who caused the load");
  const past = card(tab, "Busiest clients of the last hour");
  const time = new Intl.DateTimeFormat("en", { timeStyle: "short", hourCycle: "h23" });
  const [first, from, until, last] = [0, 47, 50, 59].map((index) => hour.minutes.minutes[index].unix_ms);
  /** @type {(from: number, until: number) => string} */
  const period = (from, until) => `${time.format(from)} to ${time.format(until)}`;
  await lists(past, "User", [markup, "app"]);
  await lists(past, "Busy", [period(from, until), period(first, last + 60_000)]);
  assert.equal(await tab.locator(".injected").count(), 0);
  await assertUsable(tab);
  await tab.getByLabel("Minute", { exact: true }).selectOption(String(until));
  await lists(past, "User", ["app"]);
});

check("sampled sizes are rounded and marked as estimates, and exact ones are not", async (tab) => {
  let estimated = true;
  await tab.route("**/api/top*", (route) => route.fulfill({ json: storedPrefix(estimated) }));
  await open(tab, "prefixes");
  await shows(tab.locator(".figures"), /Stored keys\s+33,017\s+Stored data\s+~801 KiB/);
  await lists(card(tab, "Prefixes"), "Keys", ["~30,000"]);
  await lists(card(tab, "Prefixes"), "Size", ["~703 KiB"]);
  estimated = false;
  await open(tab, "prefixes");
  await shows(tab.locator(".figures"), /Stored data\s+804 KiB/);
  await lists(card(tab, "Prefixes"), "Keys", ["29,876"]);
  await lists(card(tab, "Prefixes"), "Size", ["700 KiB"]);
});

check("a lock shows its holder and waiter, and a key links to its lease", async (tab) => {
  await open(tab, "leases");
  await shows(card(tab, "Locks and elections"), /\/locks\/deploy\/?(\s+[0-9a-f]+){3}/);
  await click(tab, "/services/checkout/1");
  await tab.locator(".figures a.data").click();
  await lists(card(tab, "Leases"), "TTL", ["1 h 0 min"]);
});

check("locks do not depend on the page of leases, and are found by name", async (tab) => {
  await Promise.all(Array.from({ length: 120 }, (_, index) => cluster.lease(2 + index)));
  await cluster.lease(1, "/locks/backup/1");
  const locks = card(tab, "Locks and elections");
  await open(tab, "leases");
  await lists(locks, "Name", ["/locks/backup", "/locks/deploy"]);
  await card(tab, "Leases").getByRole("link", { name: "Next" }).click();
  await shows(card(tab, "Leases").locator("td").first(), /^33$/);
  await lists(locks, "Name", ["/locks/backup", "/locks/deploy"]);
  await search(tab, "Name of a lock", "/locks/deploy");
  await lists(locks, "Name", ["/locks/deploy"]);
  await search(tab, "Name of a lock", "/config");
  await shows(locks, /This lock is not held/);
});

check("a job shows its progress", async (tab) => {
  await open(tab, "jobs");
  await shows(card(tab, "All jobs"), /rollout\s+0% · 0 of 4\s+Needs a worker/);
  cluster.spawn("job", "work", "rollout", "--", "cat");
  await shows(card(tab, "All jobs"), /rollout\s+100% · 4 of 4\s+Succeeded/);
});

check("jobs show their schedules, and the errors of failed tasks", async (tab) => {
  await cluster.run("job", "schedule", "nightly", "--cron=30 2 29 2 *", "--from-keys=/machines/");
  await cluster.run("job", "submit", "broken", "--from-keys=/machines/", "--tries=1");
  cluster.spawn("job", "work", "broken", "--", "sh", "-c", "echo '<b>no route</b>' >&2; exit 1");
  await open(tab, "jobs");
  await shows(card(tab, "Schedules"), /nightly\s+30 2 29 2 \*\s+UTC\s+Feb 2\d/);
  await click(tab, "4 errors");
  await shows(card(tab, "Failed tasks of broken"), /(<b>no route<\/b>.*){4}/s);
});

check("a queue shows its backlog, and the IDs of failed tasks", async (tab) => {
  await cluster.run("queue", "create", "mail", "--tries=1");
  await cluster.run("queue", "add", "mail", "hello", "--id=order-7");
  await cluster.run("queue", "add", "mail", "later", "--delay=1h");
  await open(tab, "jobs");
  await shows(card(tab, "Queues"), /mail\s+Open\s+1\s+\S+ m?s\s+1\s+0\s+0/);
  const worker = cluster.spawn("queue", "work", "mail", "--", "sh", "-c", "echo 'no mailbox' >&2; exit 1");
  await click(tab, "1 error");
  await shows(card(tab, "Failed tasks of mail"), /order-7\s+Failed\s+hello\s.*exit code 1/s);
  await cluster.kill(worker);
});

check("an election shows the value of its leader", async (tab) => {
  const candidate = cluster.spawn("elect", "/elections/scheduler", "host-7");
  await eventually(async () => assert.match(await cluster.run("get", "--prefix", "/elections/"), /host-7/));
  await open(tab, "leases");
  await shows(card(tab, "Locks and elections"), /with the value host-7/);
  await cluster.kill(candidate);
});

check("transactions show who waits for whom", async (tab) => {
  await open(tab, "transactions");
  await shows(card(tab, "Open transactions"), /No open transactions/);
  await tab.route("**/api/transactions", (route) => route.fulfill({ json: lockWait() }));
  await shows(card(tab, "Who waits for whom"), /waiter\s+holder\s+3/);
  await shows(card(tab, "Open transactions"), /blocks 1 request[^]*3: prepared[^]*3: waiting for admission/);
});

check("badges tell stalled, waiting and finished transactions apart, and name the lost partition", async (tab) => {
  await tab.route("**/api/transactions", (route) => route.fulfill({ json: lostPartition() }));
  await open(tab, "transactions");
  const lost = "partition 5 is unavailable";
  const states = [`Stalled${lost}blocks 1 request`, "Waiting", `Committed${lost}`, `Aborted${lost}`, "Running"];
  await lists(card(tab, "Open transactions"), "State", states);
});

check("a malformed address gets a plain sentence", async (tab) => {
  const addresses = [
    "key",
    "key?key=a&revision=x",
    "events?skip=x",
    "leases?id=x",
    "leases?skip=-1",
    "prefixes?member=x",
  ];
  for (const address of [...addresses, "tasks", "tasks?name=rollout&state=x", "tasks?name=rollout&from=eA"]) {
    await open(tab, address);
    await shows(tab.locator("main"), /This address is not valid/);
    assert.doesNotMatch(await tab.innerText("main"), /request failed|sinew:/);
  }
  await open(tab, "clients?member=f");
  await shows(tab.locator("main"), /^The cluster has no member with the ID f\.$/m);
  await open(tab, "key?key=a&revision=99999999");
  await shows(tab.locator("main"), /Required revision is a future revision\./);
});

check("only the current page of a visible tab polls", async (tab) => {
  await tab.clock.install();
  await open(tab, "jobs");
  await click(tab, "Clients");
  await card(tab, "Busiest clients").waitFor();
  await card(tab, "Busiest clients of the last hour").waitFor();
  await tab.evaluate(`{
    Object.defineProperty(document, "hidden", { value: true, configurable: true });
    const original = fetch;
    window.sent = [];
    window.fetch = (url, options) => (sent.push(url), original(url, options));
  }`);
  await tab.clock.runFor(60_000);
  assert.deepEqual(await tab.evaluate("sent"), []);
  await tab.evaluate(`delete document.hidden; document.dispatchEvent(new Event("visibilitychange"))`);
  await eventually(async () =>
    assert.deepEqual(
      new Set(await tab.evaluate("sent")),
      new Set(["api/overview", "api/top", "api/clients", "api/minutes"]),
    ),
  );
});

check("a very long list of leases is not refreshed", async (tab) => {
  const json = { count: 10_001, next: null, leases: [], locks: { held: [], next: null }, expensive: true };
  await tab.route("**/api/leases", (route) => route.fulfill({ json }));
  await open(tab, "leases");
  await shows(tab.getByRole("main"), /too many leases or keys for live updates.*10,001 leases/s);
});

check("the menu of a phone navigates, and the chosen theme is remembered", async (tab) => {
  await tab.setViewportSize({ width: 360, height: 800 });
  await open(tab, "overview");
  for (const name of ["Menu", "Theme: system", "Theme: light", "Jobs"]) await click(tab, name);
  await tab.getByRole("navigation").waitFor({ state: "hidden" });
  await tab.reload();
  await card(tab, "All jobs").waitFor();
  assert.equal(await tab.evaluate(() => getComputedStyle(document.body).colorScheme), "dark");
});

check("every page is accessible and fits a phone", async (tab) => {
  await tab.route("**/api/transactions", (route) => route.fulfill({ json: lockWait() }));
  for (const page of PAGES) {
    await open(tab, page);
    await assertUsable(tab);
  }
});

check("the members have recorded the load and its client while no page was open", async (tab) => {
  await eventually(async () => {
    const { samples } = await (await tab.request.post("api/charts", { data: {} })).json();
    assert(samples.some((/** @type {Sample} */ { load, cpu_cores_max }) => load?.reads_per_second && cpu_cores_max));
  });
  await open(tab, "clients");
  await shows(card(tab, "Busiest clients of the last hour"), /127\.0\.0\.1\s+[1-9].*KV\/Range/s);
});

check("a burst stays among the prefixes of the last hour", async (tab) => {
  await open(tab, "prefixes");
  const isBurst = { hasText: "shop/cart/" };
  await shows(card(tab, "Prefixes").getByRole("row").filter(isBurst).locator('[data-label="Requests/s"]'), /^0$/);
  await shows(card(tab, "Busiest prefixes of the last hour").getByRole("row").filter(isBurst), /\d\d:\d\d to/);
});

check("planted low contrast, overflow and a request outside the console are found", async (tab, problems) => {
  await open(tab, "jobs");
  await tab.locator("h1").evaluate((title) => (title.style.cssText = "color: #333"));
  await tab
    .locator("h2")
    .first()
    .evaluate((title) => (title.style.cssText = "min-width: 500px"));
  await assert.rejects(assertUsable(tab), /color-contrast.*overflow/s);
  await tab.evaluate(async () => (await fetch("/version")).text());
  await eventually(async () => assert.deepEqual(problems, [`requested ${cluster.url}/version`]));
  problems.length = 0;
});
