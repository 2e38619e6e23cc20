// Requests to the frontend. They carry the client's token, if it has one. It is kept only in this tab's session
// storage.

import { byId } from "./dom.js";

// The result of `GET /token`: { name?, scopes, account? }. It is undefined until the client may read.
export let sender;

export const may = (scope) => Boolean(sender?.scopes.includes(scope));

export async function identify() {
  const { data, error } = await call("/token");
  if (data || error.code === 401) sender = data;
  return error;
}

// The browser's clock can be wrong, so the time comes from the `Date` headers of responses.
let clockOffsetMs = performance.timeOrigin;

export const serverTimeMs = () => performance.now() + clockOffsetMs;

export async function request(path, { headers, ...options } = {}) {
  const token = sessionStorage.getItem("token");
  const authorization = token ? { Authorization: `Bearer ${token}` } : {};
  const sentAt = performance.now();
  const response = await fetch(path, { ...options, headers: { ...headers, ...authorization } });
  // The header has whole seconds, so it only gives a range. Keeping an offset within it makes countdowns steady.
  const date = Date.parse(response.headers.get("Date"));
  if (date) clockOffsetMs = Math.min(Math.max(clockOffsetMs, date - performance.now()), date + 1000 - sentAt);
  return response;
}

// Longer than the frontend usually waits for a leader.
const TIMEOUT_MS = 15_000;

// The parts of an error message that describe the request, which the user has never seen.
const SYNTAX = /^invalid (request body|query string): (\w+: )?| at line \d+ column \d+/g;

// Sends a GET, or a POST if there is a body. Returns the body of the response and its `cluster`; never throws.
export async function call(path, { body, headers, signal, timeoutMs = TIMEOUT_MS } = {}) {
  const post = body && {
    method: "POST",
    body: JSON.stringify(body),
    headers: { "Content-Type": "application/json", ...headers },
  };
  try {
    const response = await request(path, {
      ...post,
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), signal].filter(Boolean)),
    });
    const result = await response.json();
    if (result.error?.kind === "invalid_request") result.error.message = result.error.message.replace(SYNTAX, "");
    if (result.data || result.error?.kind) return { ...result, cluster: response.headers.get("X-Cluster-Id") };
  } catch {
    // The same as a response that comes from a proxy.
  }
  return { error: { message: "no response from the frontend" } };
}

// --- Operations: trades, baskets, confirmations, cancellations and returns. Each happens at most once. ---

// An operation is saved before it is sent, and stays in the local storage until its result is known. So its key survives
// a reload and a closed tab. Each one has its own item, so that tabs do not overwrite each other's.
const SAVED = "undecided-trade:";

function savedOperation() {
  const item = Object.keys(localStorage).find((name) => name.startsWith(SAVED));
  return item && JSON.parse(localStorage.getItem(item));
}

// The operation with an unknown outcome that this page shows: { doing, path, body, headers?, key, owner }.
let undecided;
let isWaiting = false;
let onDecided;

// Generates a UUIDv7, because the service stores time-ordered keys faster. Browsers offer randomUUID only on pages with
// TLS.
export function newKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(10));
  bytes[0] = 0x70 | (bytes[0] & 0x0f); // The version.
  bytes[2] = 0x80 | (bytes[2] & 0x3f); // The variant.
  const time = Date.now().toString(16).padStart(12, "0");
  const rest = [...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  return (time + rest).replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

// The statuses with which a leader rejects an operation.
const REJECTIONS = [403, 404, 409, 412, 422];
// After these errors the frontend says "unknown" only because it cannot know that a request was the first with its key.
const REFUSALS = ["invalid_request", "forbidden", "wrong_cluster", "upgrading"];

export function showResult(text, isBad) {
  byId("trade-result").textContent = text;
  byId("result").className = isBad ? "bad" : "good";
  byId("trade-again").hidden = byId("trade-forget").hidden = isWaiting || !undecided;
}

// Shows a message, unless that would hide an undecided operation.
export function announce(text) {
  if (!undecided) showResult(text, false);
}

const showUndecided = (reason) =>
  showResult(`outcome of ${undecided.doing} unknown (key ${undecided.key}): ${reason}`, true);

function dropUndecided() {
  localStorage.removeItem(SAVED + undecided.key);
  undecided = null;
}

// Why `submit` would not start an operation now, if there is a reason.
export function obstacle() {
  if (!sender) return "you are not signed in.";
  if (isWaiting) return `the page is still ${undecided.doing}. Try again in a moment.`;
  undecided ??= savedOperation();
  if (!undecided) return;
  showUndecided("try it again before you make another trade");
  return `the outcome of ${undecided.doing} is unknown. Close this, and try that again first.`;
}

// No click starts an operation while another one waits or is undecided: the user most likely means that one. Returns
// the error if this call has started an operation, and it was rejected.
export async function submit(doing, path, body, headers) {
  if (isWaiting || !sender) return;
  undecided ??= savedOperation();
  if (!undecided) {
    undecided = { doing, path, body, headers, key: newKey(), owner: sender.name ?? null };
    return send({ isFirst: true });
  } else if (path === undecided.path && JSON.stringify(body) === JSON.stringify(undecided.body)) {
    retry();
  } else {
    showUndecided("try it again before you make another trade");
  }
}

// Keys belong to the name of a token. Under another name, the same key would be a new operation.
function retry() {
  const { owner } = undecided;
  if (sender && owner === (sender.name ?? null)) send({ isFirst: false });
  else
    showUndecided(
      owner ? `sign in as ${owner} to try again` : "it was sent without a token; look for it among the orders",
    );
}

async function send({ isFirst }) {
  const { doing, path, body, headers, key } = undecided;
  localStorage.setItem(SAVED + key, JSON.stringify(undecided));
  isWaiting = true;
  showResult(`${doing} …`, false);
  const { data, error } = await call(path, { body, headers: { ...headers, "Idempotency-Key": key } });
  isWaiting = false;
  const isRejected = error?.outcome === "not_applied" && REJECTIONS.includes(error.code);
  if (data || isRejected || (isFirst && REFUSALS.includes(error.kind))) {
    dropUndecided();
    onDecided(body, data, error, path);
    return error;
  }
  showUndecided(error.message);
}

function forget() {
  const { doing, key } = undecided;
  dropUndecided();
  showResult(`${doing} may have happened (key ${key}); the next click makes a new trade`, true);
}

// Calls `handler(request body, data, error, path)` for each operation that is decided, also for one from an earlier visit.
export function startOperations(handler) {
  onDecided = handler;
  byId("trade-again").addEventListener("click", retry);
  byId("trade-forget").addEventListener("click", forget);
  undecided = savedOperation();
  if (undecided) showUndecided("try again; it happens at most once");
}
