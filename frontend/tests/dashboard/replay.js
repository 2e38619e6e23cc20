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
