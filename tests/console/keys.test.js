// The key browser.

import assert from "node:assert/strict";
import { card, click, open, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { eventually } from "./support/cluster.js";
import { startLoad } from "./support/workload.js";

const MARKUP = `"><img class=injected src=logo.svg onload=x=1>&amp;`;

const { cluster, check } = suite(async (cluster) => {
  await cluster.start(1);
  await cluster.put(`/markup/${MARKUP}`, MARKUP);
});

/** @type {(tab: import("playwright-core").Page, occurrences: number) => Promise<void>} */
async function assertMarkupIsText(tab, occurrences) {
  assert.equal(await tab.locator(".injected").count(), 0, "markup became an element");
  assert.equal((await tab.innerText("main")).split(MARKUP).length - 1, occurrences);
}

check("markup in a key or value stays text in the list, the watch, the value and the history", async (tab) => {
  await open(tab, "keys?prefix=/markup/");
  await assertMarkupIsText(tab, 2);
  await click(tab, `/markup/${MARKUP}`);
  await card(tab, "Value").waitFor();
  await card(tab, "History").waitFor();
  await click(tab, "Watch live");
  await shows(card(tab, "Live changes"), /Watching/);
  await cluster.put(`/markup/${MARKUP}`, MARKUP);
  await lists(card(tab, "Live changes"), "Change", ["put"]);
  await assertMarkupIsText(tab, 5);
});

check("a planted renderer that parses markup is stopped by the policy, and found without it", async (tab, problems) => {
  await tab.route("**/core/dom.js", async (route) => {
    const response = await route.fetch();
    const defect = `if (view.includes("<")) child.node.parentNode.innerHTML = view; else $&`;
    await route.fulfill({ response, body: (await response.text()).replace("child.node.nodeValue = view", defect) });
  });
  await tab.goto("#/keys?prefix=/markup/");
  await eventually(async () => assert(problems.includes("violated require-trusted-types-for")));
  assert.equal(await tab.locator(".injected").count(), 0);

  const devtools = await tab.context().newCDPSession(tab);
  await devtools.send("Page.enable");
  await devtools.send("Page.setBypassCSP", { enabled: true });
  await open(tab, "keys?prefix=/markup/");
  await assert.rejects(assertMarkupIsText(tab, 2), /markup became an element/);
  problems.length = 0;
});

check("a prefix search pages forwards and backwards", async (tab) => {
  const keys = Array.from({ length: 110 }, (_, index) => `/paged/${1000 + index}`);
  await Promise.all([...keys, "/paged0"].map((key) => cluster.put(key, "")));
  await open(tab, "keys");
  await tab.getByLabel("Key prefix").fill("/paged/");
  await tab.keyboard.press("Enter");
  await shows(card(tab, "Results"), /110 keys/);
  for (const [link, start] of /** @type {const} */ ([
    ["Next", 50],
    ["Next", 100],
    ["Previous", 50],
    ["First", 0],
  ])) {
    await tab.getByRole("link", { name: link }).press("Enter");
    await lists(card(tab, "Results"), "Key", keys.slice(start, start + 50));
  }
});

check("keys are browsed as directories, which does not make them hot", async (tab) => {
  const large = Array.from({ length: 60 }, (_, index) => `/tree/large/${index}`);
  await Promise.all([...large, "/tree/a", "/tree/small/deep/x", "/tree/z"].map((key) => cluster.put(key, "")));
  await open(tab, "keys");
  await click(tab, "/tree/");
  await lists(card(tab, "Results"), "Key", ["/tree/a", "/tree/large/", "/tree/small/", "/tree/z"]);
  await click(tab, "/tree/small/");
  await lists(card(tab, "Results"), "Key", ["/tree/small/deep/"]);
  await click(tab, "/tree/");
  await shows(card(tab, "Results"), /63 keys/);
  await click(tab, "Hot prefixes");
  await lists(card(tab, "Prefixes").getByRole("row").filter({ hasText: "/tree/small/" }), "Reads/s", ["0"]);
  assert.doesNotMatch(await card(tab, "Prefixes").innerText(), /\\x00/);
});

check("unusual keys are distinguishable, and each links to its own value", async (tab) => {
  /** @type {[Buffer | string, string][]} */
  const cases = [
    ["\0\n", "\\x00\\x0a"],
    ["?a=%41&b#+ ", "?a=%41&b#+ "],
    ["\\xff", "\\\\xff"],
    ["é日本😀", "é日本😀"],
    ["\u202egnp.exe", "\\xe2\\x80\\xaegnp.exe"],
    [Buffer.from([0xed, 0xa0, 0x80]), "\\xed\\xa0\\x80"],
    [Buffer.from([0xff]), "\\xff"],
  ];
  for (const [key, shown] of cases) await cluster.put(Buffer.concat([Buffer.from("/odd/"), Buffer.from(key)]), shown);
  for (const [index, [, shown]] of cases.entries()) {
    await tab.goto("#/keys?prefix=/odd/");
    await lists(
      card(tab, "Results"),
      "Key",
      cases.map(([, text]) => `/odd/${text}`),
    );
    await tab.locator("td a").nth(index).click();
    assert.equal(await tab.textContent("pre"), shown);
  }
});

check("binary, large and JSON values are shown faithfully", async (tab) => {
  const longKey = "k".repeat(3000);
  await cluster.put("binary", Buffer.from([0, 0xff, 0x41]));
  await cluster.put("json", '{"id":9007199254740993,"1":"a, {b}"}');
  await cluster.put(longKey, "€".repeat(400_000));
  await open(tab, "key?key=binary");
  await shows(tab.locator("pre"), /^0000 {2}00 ff 41 +\.\.A$/);
  await tab.goto("#/key?key=json");
  await shows(tab.locator("pre"), /^{\n {2}"id": 9007199254740993,\n {2}"1": "a, {b}"\n}$/);
  await tab.goto(`#/key?key=${longKey}`);
  await shows(card(tab, "Value"), /€€€\s+Showing the first 64 KiB of 1.14 MiB/);
  await assertUsable(tab);
});

check("valid text in a value appears as written, and keys keep their escapes", async (tab) => {
  const emoji = "❤️ 👨‍👩‍👧";
  await cluster.put(`/text/${emoji}`, `{"love":"${emoji}"}`);
  await cluster.put("/text/lines", "one\r\ntwo\u00a0\ufffd\r\n");
  await open(tab, "keys?prefix=/text/");
  await lists(card(tab, "Results"), "Value", ["one two\u00a0\ufffd ", `{"love":"${emoji}"}`]);
  await tab.getByRole("link", { name: "/text/❤\\xef\\xb8\\x8f" }).click();
  await tab.locator("pre").selectText();
  assert.deepEqual(JSON.parse(await tab.evaluate(() => String(getSelection()))), { love: emoji });
  await open(tab, "key?key=/text/lines");
  assert.equal(await tab.textContent("pre"), "one\r\ntwo\u00a0\ufffd\r\n");
});

check("history shows old values, deletions and compaction", async (tab) => {
  const first = await cluster.put("story", "one");
  await cluster.put("story", "two");
  await cluster.run("del", "story");
  const last = await cluster.put("story", "three");
  await open(tab, "key?key=story");
  await lists(card(tab, "History"), "Change", ["created", "deleted", "updated", "created"]);
  await click(tab, first);
  await shows(tab.locator("pre"), /^one$/);
  await cluster.run("compaction", last);
  await tab.reload();
  await lists(card(tab, "History"), "Value", ["three"]);
  await shows(tab.locator("main"), /revision has been compacted.*Older history has been compacted/s);
});

check("a live watch shows its prefix, and stops under a flood", async (tab) => {
  const changes = card(tab, "Live changes");
  await open(tab, "keys?prefix=/orders/");
  await click(tab, "Watch live");
  await shows(changes, /Watching/);
  await cluster.put("/orders0", "outside");
  await cluster.put("/orders/1", "new");
  await cluster.run("del", "/orders/1");
  await lists(changes, "Change", ["delete", "put"]);
  // With the page's clock stopped, even a slow machine exceeds the rate.
  await tab.evaluate("performance.now = () => 0");
  const load = startLoad(cluster, 2000);
  await shows(tab.locator(".notice"), /change too fast/);
  await cluster.kill(load);
  assert.equal(await changes.locator("tbody tr").count(), 50);
});
