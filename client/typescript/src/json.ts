// JSON in which money keeps all its digits.

import { LosslessNumber, parse, stringify } from "lossless-json";

const MONEY = new Set(["price", "limit_price", "total"]);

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
  // JSON drops undefined and functions, empties a promise or a map, and has null instead of NaN. Without a field, a
  // request can buy, return or overwrite more.
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (!["Object", "Array", "String", "Number", "BigInt", "Boolean", "Null", "Undefined"].includes(kind)) {
    throw new TypeError(`${name || "body"}: expected plain data, got a ${kind}`);
  }
  if (value === undefined && name !== "reference")
    throw new TypeError(`${name} is undefined; pass a value or omit it`);
  if (typeof value === "number" && !Number.isFinite(value))
    throw new TypeError(`${name}: expected a number, got ${value}`);
  if (!MONEY.has(name) || typeof value !== "string") return value;
  if (!/^-?\d+(\.\d\d?)?$/.test(value)) throw new TypeError(`${name}: expected at most two decimals, got "${value}"`);
  return new LosslessNumber(value);
}
