// The tasks of queues and jobs.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { card, click, open, search, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { eventually } from "./support/cluster.js";

const FAIL = ["--", "sh", "-c", "printf 'at line 7\\nno mailbox\\n' >&2; exit 1"];

const { cluster, check } = suite((cluster) => cluster.start(1));

/** @type {(queue: string, count: number) => Promise<void>} Runs a failing worker until as many tasks have failed. */
async function fail(queue, count) {
  const worker = cluster.spawn("queue", "work", queue, "--parallel=100", ...FAIL);
  await eventually(async () => {
    assert.equal(JSON.parse(await cluster.run("queue", "status", queue, "--write-out=json")).failed, count);
  });
  await cluster.kill(worker);
}

check("all failed tasks of a queue are listed, newest first, and each is found by its ID", async (tab) => {
  await cluster.run("queue", "create", "mail", "--tries=1");
  writeFileSync(cluster.file("tasks"), Array.from({ length: 69 }, (_, index) => `"to user ${index}"\n`).join(""));
  await cluster.run("queue", "add", "mail", `--file=${cluster.file("tasks")}`, "--id=bulk");
  await fail("mail", 69);
  await cluster.run("queue", "add", "mail", "to ann", "--id=order-7");
  await fail("mail", 70);

  await open(tab, "jobs");
  await click(tab, "70 errors");
  const failed = card(tab, "Failed tasks of mail");
  await shows(failed.locator("tbody tr").first(), /^order-7\s+Failed\s+to ann\s.*\d\d:\d\d:\d\d.*exit code 1/s);
  await assertUsable(tab);
  const shown = failed.locator('td[data-label="Task"]');
  const first = await shown.allTextContents();
  await click(tab, "Older");
  await eventually(async () => assert.equal(new Set([...first, ...(await shown.allTextContents())]).size, 70));

  await search(tab, "ID of a task", "order-7");
  await shows(card(tab, "Payload"), /^to ann$/m);
  await shows(card(tab, "Last error"), /at line 7\nno mailbox/);
  await assertUsable(tab);
  await search(tab, "ID of a task", "order-70");
  await shows(tab.locator("main"), /^The queue "mail" has no task "order-70": it was never added, or has expired\.$/m);
});

check("a task that waits for a retry shows its error", async (tab) => {
  await cluster.run("queue", "create", "backoff", "--pause=1h");
  await cluster.run("queue", "add", "backoff", "now", "--id=tried");
  await cluster.run("queue", "add", "backoff", "later", "--id=untried", "--delay=1h");
  const worker = cluster.spawn("queue", "work", "backoff", ...FAIL);
  await open(tab, "jobs");
  await click(tab, "1 retrying");
  await cluster.kill(worker);
  await lists(card(tab, "Retrying tasks of backoff"), "Task", ["tried"]);
  await shows(card(tab, "Retrying tasks of backoff"), /Due .*exit code 1/s);
});

check("the tasks of a job are listed by state with their targets, across lanes and pages", async (tab) => {
  const targets = Array.from({ length: 60 }, (_, index) => `rack${index % 3}/m${100 + index}`).sort();
  await Promise.all(targets.map((target) => cluster.put(target, "")));
  await cluster.run("job", "submit", "rollout", "--from-keys=rack", "--tries=1");
  await open(tab, "tasks?name=rollout&state=ready");
  await lists(card(tab, "Ready tasks of rollout"), "Target", targets.slice(10).reverse());
  await click(tab, "Older");
  await lists(card(tab, "Ready tasks of rollout"), "Target", targets.slice(0, 10).reverse());

  cluster.spawn("job", "work", "rollout", "--", "sh", "-c", 'test "$SINEW_TARGET" != rack0/m103 && echo upgraded');
  await eventually(async () => assert.match(await cluster.run("job", "list"), /rollout.*ended/));
  await tab.getByLabel("State").selectOption("failed");
  await lists(card(tab, "Failed tasks of rollout"), "Target", ["rack0/m103"]);
  await search(tab, "ID of a task", "59");
  await shows(tab.locator("main"), /Committed.*rack2\/m159.*upgraded/s);
});

check("no page shows tasks that have been retried, and that of a removed queue says so", async (tab) => {
  await cluster.run("queue", "create", "flaky", "--tries=1");
  await cluster.run("queue", "add", "flaky", "hello", "--id=only");
  await fail("flaky", 1);
  await tab.clock.install();
  await open(tab, "jobs?failed=flaky");
  await lists(card(tab, "Failed tasks of flaky"), "Task", ["only"]);
  assert.equal(await card(tab, "Queues").count(), 0, "counts that are read at another time could disagree");
  await cluster.run("queue", "retry", "flaky", "--failed");
  await eventually(async () => {
    await tab.clock.runFor(5000);
    assert.match(await card(tab, "Failed tasks of flaky").innerText(), /The queue has no such tasks\./);
  });
  for (const action of ["pause", "remove"]) await cluster.run("queue", action, "flaky");
  await eventually(async () => {
    await tab.clock.runFor(5000);
    assert.match(await tab.innerText("main"), /^There is no job or queue named "flaky"; it may have been removed\.$/m);
  });
});
