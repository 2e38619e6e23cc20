// Log entries are shown below the log instead of on their own page.

import { request } from "./api.js";
import { byId, show } from "./dom.js";

// The address of the selected entry, and the term in which it was first seen.
let selected;

export async function showEntry(wanted) {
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
export function refreshEntry() {
  if (selected && !selected.isCommitted && !selected.isLoading) showEntry(selected);
}

export function moveSelection(event) {
  const next = { ArrowLeft: "previousElementSibling", ArrowRight: "nextElementSibling" }[event.key];
  const cell = next && event.target.closest("a.cell");
  if (!cell) return;
  event.preventDefault();
  // Skip the gap, and the columns that a narrow screen hides.
  let column = cell.parentElement[next];
  while (column && !column.querySelector("a")?.checkVisibility()) column = column[next];
  column?.querySelector("a").focus();
}

export function closeEntry() {
  selected = undefined;
  byId("entry").replaceChildren();
}
