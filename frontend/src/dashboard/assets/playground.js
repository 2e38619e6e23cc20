// The playground: the buttons that trade on a local cluster, and that kill, pause or isolate its processes.

import { call, may, newKey } from "./api.js";
import { byId, html, show } from "./dom.js";
import { endReplay } from "./replay.js";

// Ticks off the experiments that the timelines show. A tick stays when its timeline drops off the list.
export function showExperiments() {
  const pending = [...document.querySelectorAll("[data-experiment]:not(.done)")];
  const done = pending.filter((item) => document.querySelector(`[data-completes~="${item.dataset.experiment}"]`));
  for (const item of done) item.classList.add("done");
  if (done.length > 0 && done.length === pending.length) byId("experiments").open = false;
}

// Whether the frontend has accepted the playground token since the page has last connected. A reset changes the token.
let isUnlocked = false;

export const suspendTrading = () => (isUnlocked = false);

// A restart may take a minute.
const CONTROL_TIMEOUT_MS = 90_000;

function sendControl(body) {
  const headers = { "X-Playground-Token": encodeURIComponent(sessionStorage.getItem("playground-token")) };
  return call("/ui/control", { body, headers, timeoutMs: CONTROL_TIMEOUT_MS });
}

const WRONG_TOKEN = "its token is wrong, or from before a reset. Open the full URL that 'bazaar cluster start' prints";

// Shows the buttons if the frontend accepts the token, and otherwise says why not. Throws if it does not respond.
export async function unlock() {
  if (!byId("controls") || !sessionStorage.getItem("playground-token") || !may("trade")) return;
  const { error } = await sendControl({});
  if (error && !error.code) throw error;
  isUnlocked = !error;
  document.body.classList.toggle("playground", isUnlocked);
  byId("locked").hidden = isUnlocked;
  if (isUnlocked) return;
  const reason = error.message.includes("invalid token") ? WRONG_TOKEN : error.message;
  byId("locked").textContent = `This page cannot control the cluster: ${reason}.`;
  stopTrading();
}

// A leader that is cut off is replaced after 350 ms. At this pace, a trade reaches it before that.
const TRADE_EVERY_MS = 200;
const RETRY_AFTER_MS = 1000;
const OPEN_TRADES_MAX = 3;

let trader;

// Returns the first of these stocks that anyone can buy and sell, or else the problem.
async function findTradable(names) {
  for (const name of names) {
    // A name is the first of those that start with it. Unlike a lookup, this is no error if the stock is missing.
    const { data, error } = await call(`/stocks?${new URLSearchParams({ prefix: name, limit: 1 })}`);
    if (error) return { problem: "cannot read the stocks" };
    const stock = data.find((found) => found.name === name);
    if (stock?.open && stock.sellers === "anyone" && stock.quantity > 0 && !stock.max_per_account) return { stock };
  }
  return { problem: "no sample stock, such as GameStart, can be traded" };
}

// Alternately buys and sells one unit of a sample stock, so that it keeps its quantity. The user's own goods are never
// traded.
export async function toggleTrading() {
  const [control, result] = [byId("slow-trades"), byId("slow-trades-result")];
  clearInterval(trader);
  result.textContent = "";
  if (!control.checked) return;
  const { stock, problem } = await findTradable(control.dataset.stocks.split(" "));
  clearInterval(trader);
  if (!stock) {
    control.checked = false;
    showOutcome(problem, true);
  }
  if (!control.checked) return;
  let sent = 0;
  let open = 0;
  trader = setInterval(async () => {
    if (!isUnlocked || document.hidden || open === OPEN_TRADES_MAX) return;
    open += 1;
    const body = { name: stock.name, type: sent++ % 2 === 0 ? "buy" : "sell", quantity: 1 };
    const { data, error } = await tradeUntilDecided(body, () => control.checked);
    open -= 1;
    if (control.checked) result.textContent = data ? `order ${data.number}: ${body.type} 1 ${body.name}` : error.kind;
  }, TRADE_EVERY_MS);
}

export function stopTrading() {
  byId("slow-trades").checked = false;
  toggleTrading();
}

// Retries a trade with the same key until it has a result, or until `isWanted` returns false.
async function tradeUntilDecided(body, isWanted) {
  const headers = { "Idempotency-Key": newKey() };
  for (;;) {
    const response = isUnlocked ? await call("/orders", { body, headers }) : { error: {} };
    if (response.data || response.error.code < 500 || !isWanted()) return response;
    byId("slow-trades-result").textContent = "no response; retrying";
    await new Promise((done) => setTimeout(done, RETRY_AFTER_MS));
  }
}

// After a command, the buttons rest until the diagram shows its effect. A double click then acts once.
const REST_MS = 1500;
const RESULT_SHOWN_MS = 2000;
const ERROR_SHOWN_MS = 10_000;

// The process that the user has selected, or has last pressed a button for.
let chosenProcess;
// The names of the processes that were down, paused or isolated at the last update.
let knownFaults = "";
// Set while the result of a button is shown.
let resultTimer;
// The frontend runs one command at a time.
let isBusy = false;

const verbsOf = (node) => node.dataset.verbs?.split(" ") ?? [];
const nameOf = (node) => node.querySelector(".name").textContent;

// The command that ends the fault of a process; undefined if it has none.
function cureOf(node) {
  const verbs = verbsOf(node);
  return verbs.includes("kill") ? ["resume", "heal"].find((verb) => verbs.includes(verb)) : "restart";
}

// Each button keeps its place when another one cannot be used.
const SLOTS = [["kill"], ["pause", "resume"], ["restart"], ["isolate", "heal"]];
const INVITATION = "Kill the leader to see an election, or select another process in the diagram.";

// This runs after each update of the banner and the diagram too, which removes what is set here.
export function showControls() {
  // A process stays selected while it has no commands, as between a kill and the next health check.
  const processes = [...document.querySelectorAll(".playground.may-trade #part-cluster [data-node]")];
  const nodes = processes.filter((node) => node.dataset.verbs);
  const isChosen = (node) => node.dataset.node === chosenProcess;
  const faulty = nodes.filter(cureOf);
  // When faults come or go, the selection moves to a process that needs help, or else back to the leader.
  const faults = faulty.map(nameOf).join();
  if (faults !== knownFaults && !faulty.some(isChosen)) chosenProcess = undefined;
  knownFaults = faults;
  const leader = nodes.find((node) => node.matches(".leader"));
  // The buttons never change their process while the user aims at them.
  const controls = byId("controls");
  const isAimedAt = (node) =>
    node.dataset.node === controls.dataset.process && controls.matches(":hover, :has(:focus-visible)");
  const current = processes.find(isAimedAt) ?? processes.find(isChosen) ?? faulty[0] ?? leader ?? nodes[0];
  if (!current) return;
  for (const node of nodes) node.ariaPressed = String(node === current);
  // The server decides this, as it does the next step.
  const invites = current === leader && byId("banner").hasAttribute("data-can-spare-leader") && !byId("next-step");
  if (!isBusy && !resultTimer) show(byId("playground-result"), html`${invites ? INVITATION : ""}`);
  const primary = invites ? "kill" : cureOf(current);
  const button = (slot) => {
    const usable = slot.find((verb) => verbsOf(current).includes(verb));
    const [verb, look] = usable ? [usable, usable === primary && "primary"] : [slot[0], "unusable"];
    return html`<button class="${look}" data-key="${slot[0]}" data-verb="${verb}">${verb}</button>`;
  };
  controls.dataset.process = current.dataset.node;
  show(controls, html`<span>${nameOf(current)}</span>${SLOTS.map(button)}`);
  for (const other of document.querySelectorAll("[data-verb]"))
    other.ariaDisabled = isBusy || other.matches(".unusable") ? "true" : null;
}

export function selectProcess(event) {
  const node = event.target.closest("[data-verbs]");
  if (!node || (event.type === "keydown" && !["Enter", " "].includes(event.key))) return;
  event.preventDefault();
  chosenProcess = byId("controls").dataset.process = node.dataset.node;
  showControls();
}

// `name` is undefined for a command that acts on the whole cluster.
export async function control(verb, name) {
  isBusy = true;
  chosenProcess = name ?? chosenProcess;
  endReplay();
  showControls();
  const output = byId("playground-result");
  clearTimeout(resultTimer);
  output.textContent = `Running: bazaar cluster ${verb} …`;
  output.classList.remove("bad");
  const { data, error } = await sendControl({ verb, name });
  setTimeout(() => {
    isBusy = false;
    showControls();
  }, REST_MS);
  // The page shows the steps of an election or a catch-up itself.
  const lines = data?.output.split("\n").filter((line) => !/^( |\d+ ms )/.test(line));
  showOutcome(error ? error.message : lines.join("; "), Boolean(error));
}

// Shows a message under the diagram for a while. The next command may come from a terminal, and would make it stale.
function showOutcome(text, isBad) {
  const output = byId("playground-result");
  output.textContent = text;
  output.classList.toggle("bad", isBad);
  const shownMs = isBad ? ERROR_SHOWN_MS : RESULT_SHOWN_MS;
  clearTimeout(resultTimer);
  resultTimer = setTimeout(() => {
    resultTimer = undefined;
    output.classList.remove("bad");
    showControls();
  }, shownMs);
}
