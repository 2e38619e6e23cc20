// The baseline for the TypeScript library: the methods that the jobs use, on node:http and without retries.

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";

const PAGE_ITEMS = 1000;

export class Plain {
  #url;
  #protocol;
  #agent;

  /** @param {{ urls: string[], ca?: string }} options */
  constructor({ urls, ca }) {
    this.#url = urls[0];
    this.#protocol = ca ? https : http;
    this.#agent = new this.#protocol.Agent({ keepAlive: true, ca: ca && readFileSync(ca) });
  }

  /** @param {string} name */
  getStock(name) {
    return this.#send(`/stocks/${name}`);
  }

  /** @param {object} body @param {{ key: string }} options */
  createOrder(body, { key }) {
    return this.#send("/orders", body, key);
  }

  /** @param {object} body */
  createOrders(body) {
    return this.#send("/orders/batch", body);
  }

  /** @param {object} body @param {{ key: string }} options */
  createBasket(body, { key }) {
    return this.#send("/baskets", body, key);
  }

  async *listOrders() {
    for (let after = 0; after !== null; ) {
      const page = await this.#send(`/orders?limit=${PAGE_ITEMS}&after=${after}`);
      for (const order of page.data) yield order;
      after = page.next_after;
    }
  }

  async *streamEvents() {
    let rest = "";
    for await (const chunk of await this.#open("/events/stream?after=0")) {
      const lines = (rest + chunk).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) if (line.startsWith("data:")) yield JSON.parse(line.slice(5));
    }
  }

  /** @param {string} path @param {object} [body] @param {string} [key] @returns {Promise<http.IncomingMessage>} */
  #open(path, body, key) {
    const headers = { ...(body && { "Content-Type": "application/json" }), ...(key && { "Idempotency-Key": key }) };
    const options = { agent: this.#agent, method: body ? "POST" : "GET", headers };
    return new Promise((resolve, reject) => {
      this.#protocol
        .request(this.#url + path, options, (response) => resolve(response.setEncoding("utf8")))
        .on("error", reject)
        .end(body && JSON.stringify(body));
    });
  }

  /** @param {string} path @param {object} [body] @param {string} [key] */
  async #send(path, body, key) {
    const response = await this.#open(path, body, key);
    let text = "";
    await new Promise((resolve) => response.on("data", (chunk) => (text += chunk)).on("end", resolve));
    if (response.statusCode !== 200) throw new Error(`${path} failed: ${text}`);
    return JSON.parse(text);
  }
}
