// The entry point: signs in, switches between the views, and updates the Cluster view from server-sent events.

import { identify, may, request, sender, serverTimeMs } from "./api.js";
import { byId, show } from "./dom.js";
import { closeEntry, moveSelection, refreshEntry, showEntry } from "./entry.js";
import { resetMarket, startMarket } from "./market.js";
import {
  control,
  selectProcess,
  showControls,
  showExperiments,
  stopTrading,
  suspendTrading,
  toggleTrading,
  unlock,
} from "./playground.js";
import {
  endReplay,
  handleReplayKey,
  scrollToNewestStep,
  selectStep,
  showReplay,
  stepByHand,
  togglePlay,
} from "./replay.js";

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
  // The skip link keeps the view.
  if (location.hash === "#main" && document.body.dataset.view) return;
  const view = location.hash === "#/market" ? "market" : "cluster";
  document.body.dataset.view = view;
  for (const link of byId("views").children) link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
}

// --- Events. `EventSource` cannot send a token, so this reads them from the body of a normal request. ---

const STALE_AFTER_MS = 4000;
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
  if (name === "state" && !isHeld()) refreshEntry();
  if (["cluster", "state", "next"].includes(name)) showControls();
  if (name === "failovers") {
    showReplay();
    showExperiments();
    scrollToNewestStep();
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
  suspendTrading();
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
      await unlock();
      const response = await request("/ui/events", { signal });
      // The cluster may have been reset meanwhile, so even a committed entry can be gone.
      closeEntry();
      if (response.ok) await readEvents(response.body);
      else problem = (await response.json()).error.message;
    } catch {
      // Try again.
    }
    if (!signal.aborted) suspendTrading();
    await new Promise((done) => setTimeout(done, RECONNECT_AFTER_MS));
  }
}

function showConnection() {
  const ageMs = performance.now() - updatedAt;
  const isStale = !byId("main").hidden && ageMs > STALE_AFTER_MS;
  document.body.classList.toggle("stale", isStale);
  const banner = byId("disconnected");
  banner.hidden = !isStale;
  const time = new Date(serverTimeMs() - ageMs).toISOString().slice(0, 19).replace("T", " ");
  const text = isStale ? `Disconnected: ${problem}. The state of the cluster is from ${time} UTC.` : "";
  if (banner.textContent !== text) banner.textContent = text;
}

function handleClick(event) {
  const target = event.target.closest("button, a.cell");
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const { verb } = target.dataset;
  if (verb && !target.ariaDisabled) control(verb, target.parentElement.dataset.process);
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
  window.addEventListener("hashchange", ({ newURL }) => {
    showView();
    if (newURL.includes("token=")) follow();
  });
  for (const type of ["click", "keydown"]) byId("part-cluster").addEventListener(type, selectProcess);
  document.addEventListener("keydown", handleReplayKey);
  byId("hold").addEventListener("click", toggleHold);
  byId("replay-back").addEventListener("click", () => stepByHand(-1));
  byId("replay-next").addEventListener("click", () => stepByHand(1));
  byId("replay-play").addEventListener("click", togglePlay);
  byId("replay-end").addEventListener("click", endReplay);
  byId("slow-trades")?.addEventListener("change", toggleTrading);
  byId("stop-trading")?.addEventListener("click", stopTrading);
  byId("controls")?.addEventListener("pointerleave", showControls);
  byId("sign-out").addEventListener("click", () => {
    sessionStorage.removeItem("token");
    sessionStorage.removeItem("account");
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
