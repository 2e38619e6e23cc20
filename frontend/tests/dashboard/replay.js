// Stepping through a failover.

import assert from "node:assert/strict";
import { test } from "node:test";

import { open } from "./page.js";

function failover(tag, key) {
  const step = (name) => `<li><button class="step"><time></time><span>${name}</span></button>
    <div data-explanation="Why."><div>picture ${name}</div><div>log ${name}</div></div></li>`;
  return `<${tag} class="failover" data-key="${key}"><ol class="steps">${[1, 2, 3].map((it) => step(key + it)).join("")}</ol></${tag}>`;
}

test("a replay moves within its failover, and ends after the last step or with the failover", async () => {
  const page = await open({}, { hash: "" });
  const shown = () => (page.find("#replay").hidden ? "live" : page.text("#replay-log div").replace("log ", ""));
  const press = (name) => () => page.click(`#replay-${name}`);
  const key = (key, css = ".step[aria-current]", altKey = false) => () => page.fire(css, "keydown", { key, altKey });
  const wait = () => page.pass(3000);
  assert.equal(page.find("#replay-controls").hidden, true);
  await page.push("failovers", failover("div", "a"));
  for (const [index, [act, expected]] of [
    [press("next"), "a1"],
    [press("back"), "a1"],
    [key("ArrowDown"), "a2"],
    [key("ArrowLeft", undefined, true), "a2"],
    [key("ArrowLeft", "#hold"), "a2"],
    [key("ArrowUp"), "a1"],
    [key("ArrowRight", "li:nth-child(2) .step"), "a3"],
    [press("next"), "a3"],
    [press("play"), "a1"],
    [wait, "a2"],
    [press("play"), "a2"],
    [wait, "a2"],
    [press("play"), "a2"],
    [press("back"), "a1"],
    [wait, "a1"],
    [press("play"), "a1"],
    [() => page.push("failovers", failover("div", "b") + failover("details", "a")), "a1"],
    [wait, "a2"],
    [wait, "a3"],
    [wait, "live"],
    [wait, "live"],
    [press("play"), "b1"],
    [() => page.click("details .step"), "a1"],
    [wait, "a1"],
    [() => page.push("failovers", failover("div", "b")), "live"],
    [press("next"), "b1"],
  ].entries()) {
    await act();
    assert.equal(shown(), expected, `action ${index}`);
    assert.ok(expected === "live" || !page.find(".step[aria-current]").closest("details:not([open])"));
  }
  assert.deepEqual([page.text("#replay"), page.text("#replay-caption")], ["Replay: step 1 of 3 picture b1", "b1. Why."]);
});

test("the buttons, the focus and the tab stops follow the step that is shown", async () => {
  const page = await open({}, { hash: "" });
  await page.push("failovers", failover("div", "a") + failover("details", "b"));
  const key = (key) => () => page.fire(".step[aria-current]", "keydown", { key });
  const press = (css) => () => (page.find(css).focus(), page.click(css));
  // The play button, the tab stops, and what has the focus.
  for (const [act, expected] of [
    [press("li + li .step"), "Play, a2 b1, a2"],
    [async () => assert.equal(await key("ArrowRight")(), false), "Play, a3 b1, a3"],
    [key("ArrowLeft"), "Play, a2 b1, a2"],
    [async () => assert.equal(await key("Tab")(), true), "Play, a2 b1, a2"],
    [key("Escape"), "Replay, a1 b1, a2"],
    [press("#replay-play"), "Pause, a1 b1, Pause"],
    [press("#replay-next"), "Play, a2 b1, Next"],
    [press("#replay-play"), "Pause, a2 b1, Pause"],
    [press("#replay-end"), "Replay, a1 b1, Replay"],
  ]) {
    await act();
    const stops = page.all(".step").filter((step) => step.tabIndex === 0).map((step) => step.textContent);
    assert.equal(`${page.text("#replay-play")}, ${stops.join(" ")}, ${page.document.activeElement.textContent}`, expected);
    const isReplaying = !expected.startsWith("Replay");
    assert.deepEqual([page.find("#cluster-view").matches(".replaying"), Boolean(page.text("#replay-caption"))], [isReplaying, isReplaying]);
  }
});

test("the list scrolls to the step that is shown, and to the top only for a new failover", async () => {
  const page = await open({}, { hash: "" });
  const list = page.find("#part-failovers");
  // The list shows one step at a time.
  page.window.Element.prototype.getBoundingClientRect = function () {
    const top = this === list ? 100 : 100 + 10 * page.all(".step").indexOf(this) - list.scrollTop;
    return { top, bottom: top + 10 };
  };
  const push = (markup) => () => page.push("failovers", markup);
  const reading = (key) => push(failover("div", key) + "<details open></details>");
  for (const [index, [act, expected]] of [
    [reading("a"), 0],
    [() => (list.scrollTop = 7), 7],
    [reading("a"), 7],
    [reading("b"), 0],
    [push(failover("div", "c")), 20],
    [() => page.click("#replay-next"), 0],
    [() => page.click("#replay-next"), 10],
    [push(failover("div", "c")), 10],
    [push("<p>No quorum</p>"), 0],
    [() => (list.scrollTop = 7), 7],
    [push("<p>No leader</p>"), 0],
  ].entries()) {
    await act();
    assert.equal(list.scrollTop, expected, `action ${index}`);
  }
});
