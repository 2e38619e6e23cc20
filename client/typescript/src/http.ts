// One HTTP exchange, on a connection that is kept for the next.

import http, { type IncomingMessage } from "node:http";
import https from "node:https";
import type { Socket } from "node:net";

import { connector, hostOf, portOf } from "./sockets.js";

/** A frontend itself retries for 10 seconds, and a stream sends something every 2. */
const SILENCE_MS_MAX = 15_000;
/** Shorter than that of servers and proxies, so that a request does not meet their close. */
const IDLE_MS_MAX = 4_000;

export interface Exchange {
  /** With the query, and without the path of the frontend's URL. */
  path: string;
  headers: Record<string, string>;
  /** With a body, the method is POST. */
  body?: string;
  signal?: AbortSignal;
}

/** Returns the response, before its body has arrived. The signal and the limit on silence cover the body too. */
export type Send = (exchange: Exchange) => Promise<IncomingMessage>;

/** Opens a connection whenever none is idle, so the caller must limit its calls. */
export function sender(url: URL, ca?: string, proxy?: URL): Send {
  const protocol = url.protocol === "https:" ? https : http;
  const open = connector(url, ca, proxy);
  const agent = Object.assign(new protocol.Agent({ keepAlive: true, keepAliveMsecs: 60_000, timeout: IDLE_MS_MAX }), {
    createConnection(options: { connectSignal?: AbortSignal }, done: (error: unknown, socket?: Socket) => void) {
      open(options.connectSignal).then((socket) => done(null, socket), done);
    },
  });
  const [host, port, prefix] = [hostOf(url), portOf(url), url.pathname.replace(/\/+$/, "")];
  return ({ path, headers, body, signal }) =>
    new Promise((resolve, reject) => {
      const method = body === undefined ? "GET" : "POST";
      // Node.js does not show `signal` to the agent.
      const limits = { signal, connectSignal: signal, timeout: SILENCE_MS_MAX };
      const request = protocol.request({ agent, host, port, method, path: prefix + path, headers, ...limits });
      const giveUp = () => request.destroy(silence());
      request.on("error", reject).on("timeout", giveUp);
      request.on("response", (response) => {
        request.off("timeout", giveUp);
        // With unread data, it is the consumer that is slow.
        response.on("timeout", () =>
          response.readableLength > 0 ? response.setTimeout(SILENCE_MS_MAX) : response.destroy(silence()),
        );
        resolve(response.setEncoding("utf8"));
      });
      request.end(body);
    });
}

export function textOf(response: IncomingMessage): Promise<string> {
  return new Promise((resolve, reject) => {
    let text = "";
    response.on("data", (chunk: string) => (text += chunk));
    response.on("end", () => resolve(text)).on("error", reject);
  });
}

function silence(): Error {
  return new Error(`nothing was received for ${SILENCE_MS_MAX / 1_000} s`);
}
