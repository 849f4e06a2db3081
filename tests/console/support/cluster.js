// Runs a cluster of real processes on loopback ports, and commands against it.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const TIMEOUT_MS = 90_000;

const BINARY = resolve(process.env.SINEW_TEST_BINARY ?? "target/release/sinew");
/** The same range as that of the other conformance tests. */
const [PORT_MIN, PORT_END] = (process.env.XTASK_PORTS ?? "10000..12000").split("..").map(Number);
let portsTried = process.pid * 97;

/** @import { ChildProcess } from "node:child_process" */
/** @typedef {{ name: string, url: string, flags: string[], process?: ChildProcess }} Server */

/**
 * Repeats a check until it no longer throws.
 * @type {<T>(check: () => Promise<T>) => Promise<T>}
 */
export async function eventually(check) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await sleep(100);
  }
}

export class Cluster {
  /** @type {Server[]} */
  nodes = [];
  /** @type {Set<ChildProcess>} */
  #running = new Set();
  #directory = mkdtempSync(join(tmpdir(), "sinew-console-"));
  #scheme = "http";
  /** @type {string[]} */
  #clientFlags = [];

  /**
   * Generates certificates for the members and for these users, such as `server.crt` and `USER.key`, as a `file`.
   * @param {string[]} users
   */
  async certify(...users) {
    for (const flags of [[], users.map((user) => `--client=${user}`)]) {
      await promisify(execFile)(BINARY, ["cert", this.#directory, ...flags], { timeout: TIMEOUT_MS });
    }
  }

  /**
   * Generates certificates, and makes commands use that of the first user.
   * Resolves to the flags with which `start` serves clients with TLS.
   * @param {string[]} users
   */
  async secure(...users) {
    await this.certify(...users);
    this.#scheme = "https";
    const [certificate, key] = [this.file(`${users[0]}.crt`), this.file(`${users[0]}.key`)];
    this.#clientFlags = [`--cacert=${this.file("ca.crt")}`, `--cert=${certificate}`, `--key=${key}`];
    return [`--cert-file=${this.file("server.crt")}`, `--key-file=${this.file("server.key")}`];
  }

  /** @param {string} name */
  file(name) {
    return join(this.#directory, name);
  }

  /** @type {(size: number, ...flags: string[]) => Promise<void>} */
  async start(size, ...flags) {
    process.once("exit", () => this.#running.forEach((child) => child.kill("SIGKILL")));
    const peers = [];
    for (let index = 0; index < size; index++) {
      const [name, url, peer] = [`node${index + 1}`, await freeUrl(this.#scheme), await freeUrl()];
      const data = join(this.#directory, name);
      const own = [
        `--name=${name}`,
        `--zone=zone-${"abc"[index % 3]}`,
        `--data-dir=${data}`,
        `--log-outputs=${data}.log`,
      ];
      const urls = [`--listen-client-urls=${url}`, `--advertise-client-urls=${url}`, `--listen-peer-urls=${peer}`];
      this.nodes.push({ name, url, flags: [...own, ...urls, ...flags] });
      peers.push(`${name}=${peer}`);
    }
    for (const node of this.nodes) {
      node.flags.push(`--initial-cluster=${peers}`);
      this.serve(node);
    }
    for (const { name, url } of this.nodes) {
      await eventually(() => this.run("endpoint", "health", `--endpoints=${url}`)).catch((cause) => {
        throw new Error(`${name} is not healthy:\n${readFileSync(join(this.#directory, `${name}.log`))}`, { cause });
      });
    }
  }

  /** The address of the first node, which serves the console and all commands. */
  get url() {
    return this.nodes[0].url;
  }

  /** @param {Server} node */
  serve(node) {
    node.process = this.spawn("serve", ...node.flags);
  }

  /** @param {string[]} command Runs in the background, until it is killed or the cluster stops. */
  spawn(...command) {
    const child = spawn(BINARY, this.#addressed(command), { stdio: ["ignore", "ignore", "inherit"] });
    this.#running.add(child);
    return child.once("exit", () => this.#running.delete(child));
  }

  /** @param {string[]} command Must succeed. */
  async run(...command) {
    const full = [...this.#addressed(command), ...this.#clientFlags, "--command-timeout=60s"];
    return (await promisify(execFile)(BINARY, full, { timeout: TIMEOUT_MS })).stdout;
  }

  /** @type {(key: string | Buffer, value: string | Buffer) => Promise<string>} Resolves to the revision. */
  async put(key, value) {
    const request = { key: Buffer.from(key).toString("base64"), value: Buffer.from(value).toString("base64") };
    return (await this.#post("kv/put", request)).header.revision;
  }

  /** @type {(id: number, key?: string) => Promise<void>} Grants a lease, and attaches the key to it. */
  async lease(id, key) {
    await this.#post("lease/grant", { ID: id, TTL: 3600 });
    if (key) await this.#post("kv/put", { key: btoa(key), lease: id });
  }

  /** @param {ChildProcess} [child] */
  async kill(child) {
    if (child?.kill("SIGKILL")) await once(child, "exit");
  }

  async stop() {
    await Promise.all([...this.#running].map((child) => this.kill(child)));
    rmSync(this.#directory, { recursive: true });
  }

  /** @type {(method: string, request: object) => Promise<{ header: { revision: string } }>} */
  async #post(method, request) {
    const response = await fetch(`${this.url}/v3/${method}`, { method: "POST", body: JSON.stringify(request) });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  }

  /** @param {string[]} command */
  #addressed(command) {
    const isComplete = command[0] === "serve" || command.some((word) => word.startsWith("--endpoints="));
    return isComplete ? command : [command[0], `--endpoints=${this.url}`, ...command.slice(1)];
  }
}

/** Each port is tried with a request, because `fetch` and browsers refuse some free ports, such as 10080. */
export function freeUrl(scheme = "http") {
  return eventually(async () => {
    const port = PORT_MIN + (portsTried++ % (PORT_END - PORT_MIN));
    const url = `http://127.0.0.1:${port}`;
    const server = createServer((_, response) => response.setHeader("connection", "close").end());
    await once(server.listen(port, "127.0.0.1"), "listening");
    await fetch(url).finally(() => once(server.close(), "close"));
    return url.replace("http", scheme);
  });
}
