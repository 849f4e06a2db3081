// The console over TLS, with client certificates, and behind proxies.
//
// Chromium does not know the tests' authority, and so does not verify the server's certificate.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, describe } from "node:test";
import { card, click, logIn, open, suite } from "./support/browser.js";
import { lists, shows } from "./support/checks.js";
import { freeUrl } from "./support/cluster.js";
import { PREFIX, startProxy } from "./support/proxy.js";

const ROOT = "--user=root:secret";

/** @import { Cluster } from "./support/cluster.js" */

/** @param {Cluster} cluster Gets the users root and alice, who may read only /app/. */
async function enableAuthentication(cluster) {
  const commands = [
    "put /app/a public",
    "put /payroll/boss classified",
    "user add root:secret",
    "user grant-role root root",
    "user add alice:secret",
    "role add app",
    "role grant-permission app read /app/ --prefix",
    "user grant-role alice app",
    "auth enable",
  ];
  for (const command of commands) await cluster.run(...command.split(" "));
}

/** @type {(tab: import("playwright-core").Page, cluster: Cluster) => Promise<void>} */
async function assertAliceReadsAndWatches(tab, cluster) {
  await lists(card(tab, "Results"), "Key", ["/app/a"]);
  await shows(tab.locator(".account"), /User\s+alice/);
  await click(tab, "Watch live");
  await shows(card(tab, "Live changes"), /Watching/);
  await cluster.run("put", "/app/a", "changed", ROOT);
  await lists(card(tab, "Live changes"), "Value", ["changed"]);
}

describe("with TLS", () => {
  const { cluster, check } = suite(async (cluster) => {
    await cluster.start(1, "--bcrypt-cost=4", ...(await cluster.secure("root")));
    await enableAuthentication(cluster);
  });

  check(
    "a user logs in, reads and watches over HTTP/2, at a name that is not advertised",
    async (tab) => {
      await tab.goto("/console#/keys?flat=1");
      await logIn(tab, "alice");
      await assertAliceReadsAndWatches(tab, cluster);
      assert.equal(await tab.evaluate(`performance.getEntriesByType("navigation")[0].nextHopProtocol`), "h2");
    },
    () => ({ url: cluster.url.replace("127.0.0.1", "localhost"), ignoreHTTPSErrors: true }),
  );
});

describe("with client certificates", () => {
  const { cluster, check } = suite(async (cluster) => {
    const flags = [
      ...(await cluster.secure("root", "alice", "stranger")),
      `--trusted-ca-file=${cluster.file("ca.crt")}`,
    ];
    await cluster.start(1, "--bcrypt-cost=4", "--client-cert-auth", ...flags);
    await enableAuthentication(cluster);
  });
  /** @param {string} user */
  const certificateOf = (user) => () => ({
    ignoreHTTPSErrors: true,
    clientCertificates: [
      { origin: cluster.url, certPath: cluster.file(`${user}.crt`), keyPath: cluster.file(`${user}.key`) },
    ],
  });

  check(
    "a certificate names the user, who can switch to another and back",
    async (tab) => {
      await open(tab, "keys?flat=1");
      await assertAliceReadsAndWatches(tab, cluster);
      await click(tab, "Switch user");
      await logIn(tab, "root");
      await lists(card(tab, "Results"), "Key", ["/app/a", "/payroll/boss"]);
      await click(tab, "Log out");
      await tab.reload();
      await lists(card(tab, "Results"), "Key", ["/app/a"]);
    },
    certificateOf("alice"),
  );

  check(
    "a certificate that names no user shows no keys",
    async (tab) => {
      await open(tab, "keys?flat=1");
      await shows(tab.locator("main"), /Your user may not read any keys.*No keys/s);
    },
    certificateOf("stranger"),
  );

  check(
    "a browser without a certificate gets no page",
    (tab) => assert.rejects(tab.goto("#/keys"), /net::ERR_/),
    () => ({ ignoreHTTPSErrors: true }),
  );
});

describe("behind a proxy", () => {
  const proxies = new AbortController();
  const urls = { secure: "", listed: "", unknown: "" };
  const { cluster, check } = suite(async (cluster) => {
    Object.assign(urls, { secure: await freeUrl("https"), listed: await freeUrl(), unknown: await freeUrl() });
    await cluster.certify();
    await cluster.start(1, "--bcrypt-cost=4", `--cors=${urls.listed}`);
    await enableAuthentication(cluster);
    const { signal } = proxies;
    const [cert, key] = ["server.crt", "server.key"].map((name) => readFileSync(cluster.file(name)));
    await startProxy(urls.secure, cluster.url, { keepsHost: true, signal, cert, key });
    for (const url of [urls.listed, urls.unknown]) await startProxy(url, cluster.url, { keepsHost: false, signal });
  });
  after(() => proxies.abort());
  /** @param {keyof typeof urls} name */
  const through = (name) => () => ({ url: urls[name] + PREFIX, ignoreHTTPSErrors: true });

  check(
    "one that terminates TLS and adds a path needs no setting",
    async (tab) => {
      await tab.goto(`${PREFIX}/console#/keys?flat=1`);
      await logIn(tab, "alice");
      await assertAliceReadsAndWatches(tab, cluster);
    },
    through("secure"),
  );

  check(
    "one that replaces the host is refused, with the flag that allows it",
    async (tab) => {
      await tab.goto("#/keys");
      await shows(tab.locator("main"), /The origin 'http:.*' is not allowed; to allow it, add it to --cors\./);
    },
    through("unknown"),
  );

  check(
    "one that --cors names works, and its error page is not shown while the member is down",
    async (tab) => {
      await tab.goto("#/keys?flat=1");
      await logIn(tab, "alice");
      await assertAliceReadsAndWatches(tab, cluster);
      await cluster.kill(cluster.nodes[0].process);
      await click(tab, "Events");
      await shows(tab.locator("main"), /Cannot reach node1\..*A proxy responded with status 502\./s);
    },
    through("listed"),
  );
});
