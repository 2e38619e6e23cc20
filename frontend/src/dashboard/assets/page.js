// The entry point: signs in, switches between the views, and updates the Cluster view from server-sent events.

import { call, identify, may, newKey, request, sender, serverTimeMs } from "./api.js";
import { byId, html, show } from "./dom.js";
import { resetMarket, startMarket } from "./market.js";

// Returns whether to try without a token, because reading may need none.
function handleRefusal(message) {
  if (sessionStorage.getItem("token")) {
    sessionStorage.removeItem("token");
    byId("sign-in-error").textContent = message;
    return true;
  }
  byId("main").hidden = byId("views").hidden = byId("signed-in").hidden = true;
  byId("sign-in").hidden = false;
  byId("token").focus();
  return false;
}

let shownSender;

function showPermissions() {
  document.body.classList.toggle("may-trade", may("trade"));
  byId("main").hidden = byId("views").hidden = false;
  byId("sign-in").hidden = may("trade") || Boolean(sender.name);
  byId("signed-in").hidden = !sender.name;
  byId("sender").textContent = may("trade") ? sender.name : `${sender.name} (cannot trade)`;
  if (shownSender !== JSON.stringify(sender)) resetMarket();
  shownSender = JSON.stringify(sender);
}

// The URL fragment names the view. It can also carry a playground token, because browsers do not send it to
// servers. That token is removed from the address bar.
function showView() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    sessionStorage.setItem("playground-token", given);
    history.replaceState(null, "", "#/cluster");
  }
  document.body.classList.toggle("playground", Boolean(sessionStorage.getItem("playground-token")));
  // The skip link keeps the view.
  if (location.hash === "#main" && document.body.dataset.view) return;
  const view = location.hash === "#/market" ? "market" : "cluster";
  document.body.dataset.view = view;
  for (const link of byId("views").children) link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
}

// --- Events. `EventSource` cannot send a token, so this reads them from the body of a normal request. ---

const STALE_AFTER_MS = 4000;
const RESULT_SHOWN_MS = 2000;
const ERROR_SHOWN_MS = 10_000;
const RECONNECT_AFTER_MS = 1000;

let connection = new AbortController();
let updatedAt = performance.now();
let problem = "";

// The newest logs, while the user has frozen the view.
let withheldLog;
const isHeld = () => byId("hold").ariaPressed === "true";

function showPart(name, markup) {
  if (name === "log" && isHeld()) withheldLog = markup;
  // During an upgrade, an older frontend can send parts that this page does not have.
  else if (byId(`part-${name}`)) show(byId(`part-${name}`), { markup });
  // The banner has a clock, so it comes every second.
  if (name === "state") refreshEntry();
  if (name === "cluster") showControls();
  if (name === "failovers") {
    showReplay();
    showExperiments();
    // A very long story scrolls. Its newest step stays in view, unless the user is reading another one.
    if (!replay && !document.querySelector(".failover[open]")) scrollToStep(byId("outage") ?? stepsOf().at(-1));
  }
}

function toggleHold() {
  byId("hold").ariaPressed = String(!isHeld());
  if (withheldLog) showPart("log", withheldLog);
  withheldLog = undefined;
}

async function readEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let unread = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (unread + value).split("\n\n");
    unread = events.pop();
    for (const event of events.filter((text) => text.startsWith("data: "))) {
      const { name, html } = JSON.parse(event.slice("data: ".length));
      showPart(name, html);
      updatedAt = performance.now();
    }
    showConnection();
  }
}

// Hidden pages do not receive events. The stream ends when the token changes, so each attempt reads the permissions.
async function follow() {
  connection.abort();
  connection = new AbortController();
  const { signal } = connection;
  while (!signal.aborted && !document.hidden) {
    problem = "no connection to the frontend";
    try {
      const error = await identify();
      if (error?.code === 401) {
        if (handleRefusal(error.message)) continue;
        return;
      }
      if (error) throw error;
      showPermissions();
      const response = await request("/ui/events", { signal });
      // The cluster may have been reset meanwhile, so even a committed entry can be gone.
      selected = undefined;
      byId("entry").replaceChildren();
      if (response.ok) await readEvents(response.body);
      else problem = (await response.json()).error.message;
    } catch {
      // Try again.
    }
    await new Promise((done) => setTimeout(done, RECONNECT_AFTER_MS));
  }
}

function showConnection() {
  const ageMs = performance.now() - updatedAt;
  const isStale = !byId("main").hidden && ageMs > STALE_AFTER_MS;
  document.body.classList.toggle("stale", isStale);
  const banner = byId("disconnected");
  banner.hidden = !isStale;
  const time = new Date(serverTimeMs() - ageMs).toISOString().slice(11, 19);
  const text = isStale ? `Disconnected: ${problem}. The state of the cluster is from ${time} UTC.` : "";
  if (banner.textContent !== text) banner.textContent = text;
}

// --- Log entries are shown below the log instead of on their own page. ---

// The address of the selected entry, and the term in which it was first seen.
let selected;

async function showEntry(wanted) {
  selected = wanted;
  wanted.isLoading = true;
  const text = await request(wanted.href)
    .then((response) => response.text())
    .catch(() => "");
  wanted.isLoading = false;
  if (selected !== wanted) return;
  const page = new DOMParser().parseFromString(text, "text/html");
  const article = page.querySelector("article");
  const term = article?.dataset.term;
  wanted.term ??= term;
  wanted.isCommitted = article?.hasAttribute("data-committed");
  if (term && term !== wanted.term)
    article.append(`This overwrote the entry of term ${wanted.term} that you selected.`);
  show(byId("entry"), { markup: article?.outerHTML ?? "Cannot load this entry." });
}

// Only a committed entry never changes.
function refreshEntry() {
  if (selected && !selected.isCommitted && !selected.isLoading && !isHeld()) showEntry(selected);
}

function moveSelection(event) {
  const next = { ArrowLeft: "previousElementSibling", ArrowRight: "nextElementSibling" }[event.key];
  const cell = next && event.target.closest("a.cell");
  if (!cell) return;
  event.preventDefault();
  // Skip the gap, and the columns that a narrow screen hides.
  let column = cell.parentElement[next];
  while (column && !column.querySelector("a")?.checkVisibility()) column = column[next];
  column?.querySelector("a").focus();
}

// --- The replay. Each step of a failover comes with its picture and its logs, which replace the live ones. ---

const STEP_MS = 3000;

// The key of the failover that is replayed, and the number of the step that is shown, from 0. Undefined while live.
let replay;
let player;

// Without a key, these are the steps of the newest story.
function stepsOf(key) {
  const story = document.querySelector(key ? `.failover[data-key="${key}"]` : ".failover");
  return story ? [...story.querySelectorAll(".step")] : [];
}

// This runs after each update of the list too, which removes what is set here.
function showReplay() {
  const steps = stepsOf(replay?.key);
  const step = steps[replay?.number];
  if (!step) replay = undefined;
  if (!step) player = clearInterval(player);
  for (const other of document.querySelectorAll(".step")) other.ariaCurrent = other === step ? "step" : null;
  // The Tab key stops once in each list, and the arrow keys move within it.
  for (const list of document.querySelectorAll(".steps")) {
    const stop = list.querySelector("[aria-current]") ?? list.querySelector(".step");
    for (const other of list.querySelectorAll(".step")) other.tabIndex = other === stop ? 0 : -1;
  }
  byId("replay-controls").hidden = stepsOf().length === 0;
  byId("replay-play").textContent = player ? "Pause" : step ? "Play" : "Replay";
  byId("cluster-view").classList.toggle("replaying", Boolean(step));
  byId("replay").hidden = !step;
  const frame = step?.nextElementSibling;
  show(
    byId("replay-caption"),
    html`${step && html`<strong>${step.lastElementChild.textContent}.</strong> ${frame.dataset.explanation}`}`,
  );
  if (!step) return;
  // A newer failover may have collapsed this one.
  step.closest("details")?.setAttribute("open", "");
  const [badge, picture] = byId("replay").children;
  badge.textContent = `Replay: step ${replay.number + 1} of ${steps.length}`;
  show(picture, { markup: frame.firstElementChild.innerHTML });
  show(byId("replay-log").lastElementChild, { markup: frame.lastElementChild.innerHTML });
}

// Scrolls only the list, so that the picture stays where it is.
function scrollToStep(step) {
  if (!step) return;
  const list = byId("part-failovers");
  const [outer, inner] = [list.getBoundingClientRect(), step.getBoundingClientRect()];
  list.scrollTop += Math.max(0, inner.bottom - outer.bottom) + Math.min(0, inner.top - outer.top);
}

function goToStep(key, number) {
  const steps = stepsOf(key);
  if (steps.length === 0) return;
  replay = { key: steps[0].closest(".failover").dataset.key, number: Math.max(0, Math.min(number, steps.length - 1)) };
  showReplay();
  const step = steps[replay.number];
  scrollToStep(step);
  if (document.activeElement.matches(".step")) step.focus({ preventScroll: true });
}

const advance = (steps) => goToStep(replay?.key, (replay?.number ?? -1) + steps);

function stepByHand(steps) {
  player = clearInterval(player);
  advance(steps);
}

function selectStep(step) {
  const { key } = step.closest(".failover").dataset;
  player = clearInterval(player);
  goToStep(key, stepsOf(key).indexOf(step));
}

function togglePlay() {
  if (player) return stepByHand(0);
  const isAtEnd = () => !replay || replay.number === stepsOf(replay.key).length - 1;
  player = setInterval(() => (isAtEnd() ? endReplay() : advance(1)), STEP_MS);
  goToStep(replay?.key, isAtEnd() ? 0 : replay.number);
}

function endReplay() {
  if (document.activeElement.closest("#replay-controls")) byId("replay-play").focus();
  replay = undefined;
  showReplay();
}

function handleReplayKey(event) {
  if (event.key === "Escape") endReplay();
  const steps = { ArrowLeft: -1, ArrowUp: -1, ArrowRight: 1, ArrowDown: 1 }[event.key];
  if (!steps || event.altKey || !event.target.closest("#failovers button")) return;
  event.preventDefault();
  if (event.target.matches(".step:not([aria-current])")) selectStep(event.target);
  stepByHand(steps);
}

// --- The playground. ---

// Ticks off the experiments that the stories show. A tick stays when its story drops off the list.
function showExperiments() {
  const pending = [...document.querySelectorAll("[data-experiment]:not(.done)")];
  const done = pending.filter((item) => document.querySelector(`[data-completes~="${item.dataset.experiment}"]`));
  for (const item of done) item.classList.add("done");
  if (done.length > 0 && done.length === pending.length) byId("experiments").open = false;
}

// A leader that is cut off is replaced after 350 ms. At this pace, a trade reaches it before that.
const TRADE_EVERY_MS = 200;
const OPEN_TRADES_MAX = 3;

let trader;

// Alternately buys and sells one unit, so that the stock keeps its quantity.
async function toggleTrading() {
  const [control, result] = [byId("slow-trades"), byId("slow-trades-result")];
  clearInterval(trader);
  result.textContent = "";
  if (!control.checked) return;
  const { data, error } = await call("/stocks?limit=1000");
  const stock = data?.find(
    ({ open, sellers, quantity, max_per_account }) => open && sellers === "anyone" && quantity > 0 && !max_per_account,
  );
  clearInterval(trader);
  if (!stock) {
    control.checked = false;
    result.textContent = error ? "cannot read the stocks" : "no stock can be both bought and sold";
  }
  if (!control.checked) return;
  let sent = 0;
  let open = 0;
  trader = setInterval(async () => {
    if (document.hidden || open === OPEN_TRADES_MAX) return;
    open += 1;
    const body = { name: stock.name, type: sent++ % 2 === 0 ? "buy" : "sell", quantity: 1 };
    const { data, error } = await tradeUntilDecided(body, () => control.checked);
    open -= 1;
    if (control.checked) result.textContent = data ? `order ${data.number}: ${body.type} 1 ${body.name}` : error.kind;
  }, TRADE_EVERY_MS);
}

// Retries a trade with the same key until it has a result, or until `isWanted` returns false.
async function tradeUntilDecided(body, isWanted) {
  const headers = { "Idempotency-Key": newKey() };
  for (;;) {
    const response = await call("/orders", { body, headers });
    if (response.data || response.error.code < 500 || !isWanted()) return response;
    byId("slow-trades-result").textContent = "no response; retrying";
    await new Promise((done) => setTimeout(done, RECONNECT_AFTER_MS));
  }
}

// A restart may take a minute.
const CONTROL_TIMEOUT_MS = 90_000;

// The process that the user has selected, or has last pressed a button for.
let chosenProcess;
// The names of the processes that were down, paused or isolated at the last update.
let knownFaults = "";
// Set while the result of a button is shown.
let resultTimer;
// The frontend runs one command at a time.
let isBusy = false;

const verbsOf = (node) => node.dataset.verbs.split(" ");
const nameOf = (node) => node.querySelector(".name").textContent;

// The command that ends the fault of a process; undefined if it has none.
function cureOf(node) {
  const verbs = verbsOf(node);
  return verbs.includes("kill") ? ["resume", "heal"].find((verb) => verbs.includes(verb)) : "restart";
}

// The step that makes sense now: end a fault, or else cause the first one.
function suggestion(faulty, leader) {
  if (faulty)
    return `Press ${cureOf(faulty).replace(/^./, (it) => it.toUpperCase())} on ${nameOf(faulty)} to bring it back.`;
  return leader ? "Kill the leader to see an election, or select another process in the diagram." : "";
}

// This runs after each update of the diagram too, which removes what is set here.
function showControls() {
  const nodes = [...document.querySelectorAll(".playground.may-trade #part-cluster [data-verbs]")];
  const isChosen = (node) => node.dataset.node === chosenProcess;
  const faulty = nodes.filter(cureOf);
  // When faults come or go, the selection moves to a process that needs help, or else back to the leader.
  const faults = faulty.map(nameOf).join();
  if (faults !== knownFaults && !faulty.some(isChosen)) chosenProcess = undefined;
  knownFaults = faults;
  const leader = nodes.find((node) => node.matches(".leader"));
  const current = nodes.find(isChosen) ?? faulty[0] ?? leader ?? nodes[0];
  if (!current) return;
  for (const node of nodes) node.ariaPressed = String(node === current);
  if (!isBusy && !resultTimer)
    show(byId("playground-result"), html`${suggestion(faulty.find(isChosen) ?? faulty[0], leader)}`);
  const primary = current === leader && !faults ? "kill" : cureOf(current);
  const button = (verb) =>
    html`<button class="${verb === primary && "primary"}" data-key="${verb}" data-verb="${verb}">${verb}</button>`;
  byId("controls").dataset.process = current.dataset.node;
  show(byId("controls"), html`<span>${nameOf(current)}</span>${verbsOf(current).map(button)}`);
  for (const other of document.querySelectorAll("[data-verb]")) other.ariaDisabled = isBusy ? "true" : null;
}

function selectProcess(event) {
  const node = event.target.closest("[data-verbs]");
  if (!node || (event.type === "keydown" && !["Enter", " "].includes(event.key))) return;
  event.preventDefault();
  chosenProcess = node.dataset.node;
  showControls();
}

// `name` is undefined for a command that acts on the whole cluster.
async function control(verb, name) {
  if (isBusy) return;
  isBusy = true;
  chosenProcess = name ?? chosenProcess;
  endReplay();
  showControls();
  const output = byId("playground-result");
  clearTimeout(resultTimer);
  output.textContent = `Running: bazaar cluster ${verb} …`;
  output.classList.remove("bad");
  const headers = { "X-Playground-Token": sessionStorage.getItem("playground-token") };
  const { data, error } = await call("/ui/control", { body: { verb, name }, headers, timeoutMs: CONTROL_TIMEOUT_MS });
  isBusy = false;
  showControls();
  output.classList.toggle("bad", Boolean(error));
  // The page shows the steps of an election or a catch-up itself.
  const lines = data?.output.split("\n").filter((line) => !/^( |\d+ ms )/.test(line));
  output.textContent = error ? error.message : lines.join("; ");
  // The next command may come from a terminal, and would make this result stale.
  const shownMs = error ? ERROR_SHOWN_MS : RESULT_SHOWN_MS;
  resultTimer = setTimeout(() => {
    resultTimer = undefined;
    output.classList.remove("bad");
    showControls();
  }, shownMs);
}

function handleClick(event) {
  const target = event.target.closest("button, a.cell");
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const { verb } = target.dataset;
  if (verb) control(verb, target.parentElement.dataset.process);
  if (target.matches(".step")) selectStep(target);
  if (target.matches("a.cell")) {
    event.preventDefault();
    showEntry({ href: target.href });
  }
}

// The page of a single log entry has no parts.
if (byId("part-state")) {
  document.addEventListener("click", handleClick);
  document.addEventListener("keydown", moveSelection);
  document.addEventListener("visibilitychange", () => (document.hidden ? connection.abort() : follow()));
  window.addEventListener("hashchange", showView);
  window.addEventListener("hashchange", showControls);
  for (const type of ["click", "keydown"]) byId("part-cluster").addEventListener(type, selectProcess);
  document.addEventListener("keydown", handleReplayKey);
  byId("hold").addEventListener("click", toggleHold);
  byId("replay-back").addEventListener("click", () => stepByHand(-1));
  byId("replay-next").addEventListener("click", () => stepByHand(1));
  byId("replay-play").addEventListener("click", togglePlay);
  byId("replay-end").addEventListener("click", endReplay);
  byId("slow-trades")?.addEventListener("change", toggleTrading);
  byId("sign-out").addEventListener("click", () => {
    sessionStorage.removeItem("token");
    location.reload();
  });
  // A page is secure if it was served over TLS or from this machine. Each origin has its own session storage, so a
  // token gets to an insecure one only through this form.
  byId("over-http").hidden = isSecureContext;
  byId("sign-in").addEventListener("submit", (event) => {
    event.preventDefault();
    if (!isSecureContext && !byId("token-over-http").checked) {
      byId("sign-in-error").textContent =
        `the token would be sent unencrypted to ${location.host}; use https, or allow it above`;
      return;
    }
    // The reload leaves nothing on the page that an earlier token could see.
    sessionStorage.setItem("token", byId("token").value);
    location.reload();
  });
  showView();
  showReplay();
  startMarket();
  setInterval(showConnection, 1000);
  follow();
}
