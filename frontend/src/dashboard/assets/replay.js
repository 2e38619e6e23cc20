// The replay. Each step of a failover comes with its picture and its logs, which replace the live ones.

import { byId, html, show } from "./dom.js";

const STEP_MS = 3000;

// The key of the failover that is replayed, and the number of the step that is shown, from 0. Undefined while live.
let replay;
let player;

// Without a key, these are the steps of the newest timeline.
function stepsOf(key) {
  const timeline = document.querySelector(key ? `.failover[data-key="${key}"]` : ".failover:has(.step)");
  return timeline ? [...timeline.querySelectorAll(".step")] : [];
}

// This runs after each update of the list too, which removes what is set here.
export function showReplay() {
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
  // The headline covers the top of the list.
  const top = outer.top + (step.closest(".failover").querySelector(".title")?.offsetHeight ?? 0);
  list.scrollTop += Math.max(0, inner.bottom - outer.bottom) + Math.min(0, inner.top - top);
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

export function stepByHand(steps) {
  player = clearInterval(player);
  advance(steps);
}

export function selectStep(step) {
  const { key } = step.closest(".failover").dataset;
  player = clearInterval(player);
  goToStep(key, stepsOf(key).indexOf(step));
}

export function togglePlay() {
  if (player) return stepByHand(0);
  const isAtEnd = () => !replay || replay.number === stepsOf(replay.key).length - 1;
  player = setInterval(() => (isAtEnd() ? endReplay() : advance(1)), STEP_MS);
  goToStep(replay?.key, isAtEnd() ? 0 : replay.number);
}

export function endReplay() {
  if (document.activeElement.closest("#replay-controls")) byId("replay-play").focus();
  replay = undefined;
  showReplay();
}

export function handleReplayKey(event) {
  if (event.key === "Escape") endReplay();
  const steps = { ArrowLeft: -1, ArrowUp: -1, ArrowRight: 1, ArrowDown: 1 }[event.key];
  if (!steps || event.altKey || !event.target.closest("#failovers button")) return;
  event.preventDefault();
  if (event.target.matches(".step:not([aria-current])")) selectStep(event.target);
  stepByHand(steps);
}

// The key or the text of the headline at the last update.
let knownHeadline;

// A new headline comes into view. So does the newest step of its timeline, unless the user is reading another one.
export function scrollToNewestStep() {
  if (replay) return;
  const list = byId("part-failovers");
  const first = list.firstElementChild;
  const headline = first.dataset.key ?? first.textContent;
  if (headline !== knownHeadline) list.scrollTop = 0;
  knownHeadline = headline;
  if (!list.querySelector("[open]")) scrollToStep(first.querySelector("div.failover li:last-child > .step"));
}
