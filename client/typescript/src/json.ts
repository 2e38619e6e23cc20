// JSON in which money keeps all its digits.
//
// Node.js 18 and 20 can neither see a number's text while they parse, nor write one. So these functions add and remove
// quotes in the text, which is several times as fast as a parser in JavaScript.

import { randomUUID } from "node:crypto";

const MONEY = ["price", "limit_price", "total"];
/** It cannot match inside a string, where a backslash precedes every quote. */
const MONEY_FIELD = new RegExp(String.raw`(?<!\\)("(?:${MONEY.join("|")})"\s*:\s*)(-?\d[\d.eE+-]*)`, "g");
/** Starts a string that stands for a number. It is random, so that no text of a customer can have it. */
const MARK = randomUUID();
const MARKED_NUMBER = new RegExp(`"${MARK}([^"]*)"`, "g");
const PLAIN = ["Object", "Array", "Boolean", "Null"].map((kind) => `[object ${kind}]`);

export function decode(text: string): any {
  return JSON.parse(text.replace(MONEY_FIELD, '$1"$2"'));
}

export function encode(body: object) {
  if (typeof body !== "object" || body === null) throw new TypeError(`expected an object as the body, got ${body}`);
  return JSON.stringify(body, exact).replace(MARKED_NUMBER, "$1");
}

// JSON drops undefined and functions, empties a promise or a map, and has null instead of NaN. Without a field, a
// request can buy, return or overwrite more.
function exact(this: Record<string, unknown>, name: string, value: unknown) {
  // `value` has been through `toJSON`, which disguises a date as a string.
  const given = this[name];
  switch (typeof given) {
    case "string":
      if (!MONEY.includes(name)) return value;
      if (/^-?(0|[1-9]\d*)(\.\d\d?)?$/.test(given)) return MARK + given;
      throw new TypeError(`${name}: expected a number with at most two decimals, got "${given}"`);
    case "bigint":
      return MARK + given;
    case "number":
      if (Number.isFinite(given)) return value;
      throw new TypeError(`${name}: expected a number, got ${given}`);
    case "undefined":
      if (name === "reference") return value;
      throw new TypeError(`${name} is undefined; pass a value or omit it`);
  }
  const kind = Object.prototype.toString.call(given);
  if (PLAIN.includes(kind)) return value;
  throw new TypeError(`${name || "body"}: expected plain data, got a ${kind.slice("[object ".length, -1)}`);
}
