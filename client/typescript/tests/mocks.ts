// What the *.test.ts files share. tests/e2e/api/packages.rs runs them in a directory that has `certs` and the
// tables of client/tests.

import { once } from "node:events";
import type { AddressInfo, Server } from "node:net";

/** Listens on a free port of 127.0.0.1, and returns it. The server does not keep the process alive. */
export async function listen(server: Server) {
  server.on("connection", (socket) => socket.unref().on("error", () => {}));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return (server.address() as AddressInfo).port;
}

/** A logger that keeps its warnings. */
export function recorder() {
  const warnings: string[] = [];
  return { warnings, warn: (message: string) => warnings.push(message) };
}

export const BUY = { name: "Mug", type: "buy", quantity: 1 } as const;
