// Updates the dashboard: receives the HTML of changed parts as server-sent events and inserts it.
const byId = (id) => document.getElementById(id);

// --- Parts. Only the differences are applied, so that focus, scroll positions and open details are kept. ---

const keyOf = (node) => (node.nodeType === Node.ELEMENT_NODE && (node.dataset.key || node.id)) || "";

const isSameKind = (one, other) =>
  one.nodeType === other.nodeType && one.nodeName === other.nodeName && keyOf(one) === keyOf(other);

function removeNode(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  // Keep details as the user left them.
  const canChange = (name) => name !== "open";
  for (const { name } of [...old.attributes]) if (canChange(name) && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (canChange(name) && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  updateChildren(old, fresh);
}

function updateChildren(old, fresh) {
  const known = new Map([...old.children].filter(keyOf).map((child) => [keyOf(child), child]));
  const wantedKeys = new Set([...fresh.children].map(keyOf));
  let place = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    while (place && keyOf(place) && !wantedKeys.has(keyOf(place))) place = removeNode(place);
    const match = keyOf(wanted) ? known.get(keyOf(wanted)) : place;
    if (match && isSameKind(match, wanted)) {
      if (match === place) place = place.nextSibling;
      else old.insertBefore(match, place);
      update(match, wanted);
    } else {
      old.insertBefore(wanted, place);
    }
  }
  while (place) place = removeNode(place);
}

function showPart({ name, html }) {
  const part = byId(`part-${name}`);
  const focused = part.contains(document.activeElement) ? document.activeElement : null;
  const lane = focused?.closest(".lane")?.dataset.replica;
  const template = document.createElement("template");
  template.innerHTML = html;
  updateChildren(part, template.content);
  // If the focused log entry is no longer shown, focus the newest one of its replica.
  if (lane && !focused.isConnected) part.querySelector(`.lane[data-replica="${lane}"] .cell[tabindex="0"]`)?.focus();
}

// --- Requests. They carry the client's token, if it has one. Only the session storage of this tab keeps it. ---

let token = sessionStorage.getItem("token");
// Idempotency keys belong to this name. It is null without tokens, and undefined until the frontend has sent it.
let tokenName;

function request(path, { headers, ...options } = {}) {
  const authorization = token ? { Authorization: `Bearer ${token}` } : {};
  return fetch(path, { ...options, headers: { ...headers, ...authorization } });
}

async function post(path, body, headers, timeoutMs) {
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    const options = { method: "POST", signal, headers: { "Content-Type": "application/json", ...headers } };
    const response = await (await request(path, { ...options, body: JSON.stringify(body) })).json();
    if (response.data || response.error?.kind) return response;
  } catch {
    // The same as a response that comes from a proxy.
  }
  return { error: { message: "no answer from the frontend; try again" } };
}

function keepToken(given) {
  token = given;
  tokenName = undefined;
  if (given) sessionStorage.setItem("token", given);
  else sessionStorage.removeItem("token");
}

// Returns whether to try without a token, because reading may need none.
function handleRefusal(message) {
  if (token) {
    keepToken(null);
    byId("sign-in-answer").textContent = message;
    return true;
  }
  byId("main").hidden = true;
  byId("sign-in").hidden = false;
  byId("token").focus();
  return false;
}

function showPermissions({ may_trade: mayTrade, token_name: name }) {
  tokenName = name ?? null;
  document.body.classList.toggle("may-trade", mayTrade);
  byId("main").hidden = false;
  byId("sign-in").hidden = mayTrade || Boolean(token);
  byId("sign-out").hidden = !token;
  byId("read-only").hidden = mayTrade || !token;
}

// --- Events. `EventSource` cannot send a token, so this reads them from the body of a normal request. ---

const STALE_AFTER_MS = 4000;
const RECONNECT_AFTER_MS = 1000;

let connection = new AbortController();
let updatedAt = Date.now();
let problem = "";

async function readEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let unread = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (unread + value).split("\n\n");
    unread = events.pop();
    for (const event of events.filter((text) => text.startsWith("data: "))) {
      const message = JSON.parse(event.slice("data: ".length));
      if (message.name) showPart(message);
      else showPermissions(message);
      updatedAt = Date.now();
    }
    showConnection();
  }
}

// Hidden pages do not receive events.
async function follow() {
  connection.abort();
  connection = new AbortController();
  const { signal } = connection;
  while (!signal.aborted && !document.hidden) {
    problem = "no connection to the frontend";
    try {
      const response = await request("/ui/events", { signal });
      if (response.ok) {
        await readEvents(response.body);
      } else {
        const { error } = await response.json();
        problem = error.message;
        if ([401, 403].includes(response.status)) {
          if (handleRefusal(error.message)) continue;
          return;
        }
      }
    } catch {
      // Try again.
    }
    await new Promise((done) => setTimeout(done, RECONNECT_AFTER_MS));
  }
}

function showConnection() {
  const isStale = !byId("main").hidden && Date.now() - updatedAt > STALE_AFTER_MS;
  document.body.classList.toggle("stale", isStale);
  const banner = byId("disconnected");
  banner.hidden = !isStale;
  const time = new Date(updatedAt).toISOString().slice(11, 19);
  const text = isStale ? `Disconnected: ${problem}. This page shows the state at ${time} UTC.` : "";
  if (banner.textContent !== text) banner.textContent = text;
}

// --- Log entries are shown below the log instead of on their own page. ---

async function showEntry(link) {
  const response = await request(link.href);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  byId("entry").replaceChildren(page.querySelector("article") ?? "Cannot load this entry.");
}

function moveSelection(event) {
  const next = { ArrowLeft: "previousElementSibling", ArrowRight: "nextElementSibling" }[event.key];
  const cell = next && event.target.closest("a.cell");
  if (!cell) return;
  event.preventDefault();
  cell[next]?.focus();
}

// --- Trades. ---

// A trade is saved before it is sent, and stays in the local storage until its result is known. So its key survives a
// reload and a closed tab. Each trade has its own item, so that tabs do not overwrite each other's.
const SAVED = "undecided-trade:";

function savedTrade() {
  const item = Object.keys(localStorage).find((name) => name.startsWith(SAVED));
  return item ? JSON.parse(localStorage.getItem(item)) : null;
}

// The trade with an unknown outcome that this page shows: { trade, key, owner }.
let undecided = null;

// Browsers offer randomUUID only on pages with TLS.
const newKey = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

const inWords = ({ number, type, quantity, name, price }) =>
  `order ${number}: ${type === "buy" ? "bought" : "sold"} ${quantity} ${name} at ${price.toFixed(2)}`;

// Longer than the frontend usually retries a trade.
const TRADE_TIMEOUT_MS = 15_000;

let isWaiting = false;

// The statuses with which a leader rejects a trade.
const REJECTIONS = [404, 409, 412, 422];

const doing = ({ type, quantity, name }) => `${type === "buy" ? "buying" : "selling"} ${quantity} ${name}`;

function showResult(text, isBad) {
  byId("trade-answer").textContent = text;
  byId("trade-answer").classList.toggle("bad", isBad);
  byId("trade-again").hidden = byId("trade-forget").hidden = isWaiting || !undecided;
}

const showUndecided = (reason) => showResult(`outcome of ${doing(undecided.trade)} unknown (key ${undecided.key}): ${reason}`, true);

function dropUndecided() {
  localStorage.removeItem(SAVED + undecided.key);
  undecided = null;
}

// No click makes a new trade while another one waits or is undecided: the user most likely means that one.
function startTrade(trade) {
  if (isWaiting || tokenName === undefined) return;
  undecided ??= savedTrade();
  if (!undecided) {
    undecided = { trade, key: newKey(), owner: tokenName };
    send({ isFirst: true });
  } else if (doing(trade) === doing(undecided.trade)) {
    retry();
  } else {
    showUndecided("try it again before you make another trade");
  }
}

// Under another name, the same key would be a new trade.
function retry() {
  const { owner } = undecided;
  if (owner === tokenName) send({ isFirst: false });
  else showUndecided(owner ? `sign in as ${owner} to try again` : "it was sent without a token; look for it among the orders");
}

async function send({ isFirst }) {
  const { trade, key } = undecided;
  localStorage.setItem(SAVED + key, JSON.stringify(undecided));
  isWaiting = true;
  showResult(`${doing(trade)} …`, false);
  const { data, error } = await post("/orders", trade, { "Idempotency-Key": key }, TRADE_TIMEOUT_MS);
  isWaiting = false;
  const isRejected = error?.outcome === "not_applied" && REJECTIONS.includes(error.code);
  // The frontend cannot know that an invalid request was the first one with its key.
  const isInvalid = isFirst && error?.kind === "invalid_request";
  if (data || isRejected || isInvalid) {
    dropUndecided();
    showResult(error ? error.message : inWords(data), Boolean(error));
  } else {
    showUndecided(error.message);
  }
}

function forgetTrade() {
  const { trade, key } = undecided;
  dropUndecided();
  showResult(`${doing(trade)} may have happened (key ${key}); the next click makes a new trade`, true);
}

// --- The playground. ---

// Its token is in the URL fragment, which browsers do not send to servers. Remove it from the address bar.
function playgroundToken() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    sessionStorage.setItem("playground-token", given);
    history.replaceState(null, "", location.pathname);
  }
  return sessionStorage.getItem("playground-token");
}

// A restart may take a minute.
const CONTROL_TIMEOUT_MS = 90_000;

async function control(verb, name) {
  const output = byId("playground-answer");
  output.textContent = `${verb} ${name} …`;
  const { data, error } = await post("/ui/control", { verb, name }, { "X-Playground-Token": playgroundToken() }, CONTROL_TIMEOUT_MS);
  output.textContent = error ? error.message : data.output;
}

function handleClick(event) {
  const target = event.target.closest("button, a.cell");
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const { trade, stock, verb, process } = target.dataset;
  if (trade) startTrade({ name: stock, type: trade, quantity: Number(byId("quantity").value) });
  if (verb) control(verb, process);
  if (target.matches("a.cell")) {
    event.preventDefault();
    showEntry(target);
  }
}

// The page of a single log entry has no parts.
if (byId("part-state")) {
  document.addEventListener("click", handleClick);
  document.addEventListener("keydown", moveSelection);
  document.addEventListener("visibilitychange", () => (document.hidden ? connection.abort() : follow()));
  byId("trade-again").addEventListener("click", retry);
  byId("trade-forget").addEventListener("click", forgetTrade);
  undecided = savedTrade();
  if (undecided) showUndecided("try again; it happens at most once");
  byId("sign-out").addEventListener("click", () => {
    keepToken(null);
    location.reload();
  });
  byId("sign-in").addEventListener("submit", (event) => {
    event.preventDefault();
    keepToken(byId("token").value);
    byId("token").value = "";
    byId("sign-in-answer").textContent = "";
    follow();
  });
  if (byId("playground-answer") && playgroundToken()) {
    document.body.classList.add("playground");
    byId("playground-answer").textContent = "Kill or pause a replica, and keep trading.";
  }
  setInterval(showConnection, 1000);
  follow();
}
