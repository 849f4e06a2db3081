// A reverse proxy that serves a member below the path /sinew.

import { once } from "node:events";
import http from "node:http";
import https from "node:https";

export const PREFIX = "/sinew";

/**
 * Listens at `url`, which may use TLS, until `signal` is aborted.
 * @param {string} url
 * @param {string} upstream
 * @param {{ keepsHost: boolean, signal: AbortSignal, cert?: Buffer, key?: Buffer }} options Without `keepsHost`, the
 *   member receives its own address as `Host`, as it does from nginx by default.
 */
export async function startProxy(url, upstream, { keepsHost, signal, cert, key }) {
  /** @type {http.RequestListener} */
  function forward(request, response) {
    const headers = { ...request.headers, host: keepsHost ? request.headers.host : new URL(upstream).host };
    const options = { method: request.method, headers, agent: false };
    const forwarded = http.request(upstream + request.url?.slice(PREFIX.length), options, (reply) => {
      response.writeHead(reply.statusCode ?? 502, reply.headers).flushHeaders();
      reply.on("error", () => response.destroy()).pipe(response);
    });
    forwarded.on("error", () => {
      if (response.headersSent) response.destroy();
      else response.writeHead(502, { "content-type": "text/html" }).end("<h1>Bad Gateway</h1>");
    });
    response.on("close", () => forwarded.destroy());
    request.pipe(forwarded);
  }
  const server = cert ? https.createServer({ cert, key }, forward) : http.createServer(forward);
  await once(server.listen({ host: "127.0.0.1", port: Number(new URL(url).port), signal }), "listening");
}
