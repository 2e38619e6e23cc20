// JSON in which money keeps all its digits.

import { LosslessNumber, parse, stringify } from "lossless-json";

const MONEY = new Set(["price", "limit_price", "total"]);
/** Without one of these, a request buys, returns or overwrites more. */
const LIMITS = new Set([...MONEY, "hold_seconds", "quantity", "lines", "stock_version", "since", "restock"]);

export function decode(text: string): any {
  return parse(text, (name, value) => {
    if (!(value instanceof LosslessNumber)) return value;
    return MONEY.has(name) ? value.value : Number(value.value);
  });
}

export function encode(body: object) {
  if (typeof body !== "object" || body === null) throw new TypeError(`expected an object as the body, got ${body}`);
  return stringify(body, exact);
}

function exact(name: string, value: unknown) {
  // JSON leaves undefined out, and has null in place of NaN.
  if (value === undefined && LIMITS.has(name))
    throw new TypeError(`${name} is undefined; pass a value, or leave it out`);
  if (typeof value === "number" && !Number.isFinite(value))
    throw new TypeError(`${name}: expected a number, got ${value}`);
  if (!MONEY.has(name) || typeof value !== "string") return value;
  if (!/^\d+(\.\d\d?)?$/.test(value)) throw new TypeError(`${name}: expected at most two decimals, got "${value}"`);
  return new LosslessNumber(value);
}
