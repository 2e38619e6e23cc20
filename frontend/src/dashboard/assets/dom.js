// Builds HTML and shows it. Only the differences are applied, so that focus, typed text and scroll positions are kept.

export const byId = (id) => document.getElementById(id);

function escaped(value) {
  if (Array.isArray(value)) return value.map(escaped).join("");
  if (value === false || value === undefined) return "";
  return value.markup ?? String(value).replace(/[&<>"']/g, (character) => `&#${character.charCodeAt(0)};`);
}

// A template tag that escapes all values except its own results. It leaves out `false` and `undefined`.
export const html = (raw, ...values) => ({ markup: String.raw({ raw }, ...values.map(escaped)).replace(/\n */g, "") });

const keyOf = (node) =>
  (node.nodeType === Node.ELEMENT_NODE && (node.dataset.key || node.dataset.action || node.id)) || "";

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
  if (old.matches("details")) fresh.open = old.open;
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  if (old.matches("input") && old !== document.activeElement) old.value = fresh.value;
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

export function show(container, { markup }) {
  const focused = container.contains(document.activeElement) ? document.activeElement : null;
  const [lane, section] = [focused?.closest(".lane"), focused?.closest("section")];
  const template = document.createElement("template");
  template.innerHTML = markup;
  updateChildren(container, template.content);
  // If the focused element is gone, stay near it. Another button must not get the focus, or Enter would press that one.
  if (focused && !focused.isConnected)
    (lane?.querySelector('[tabindex="0"]') ?? section).focus({ preventScroll: true });
}
