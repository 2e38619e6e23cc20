// The Market view. It uses only the public API, so it shows and does exactly what the client's token permits.

import { announce, call, may, obstacle, sender, serverTimeMs, showResult, startOperations, submit } from "./api.js";
import { byId, html, show } from "./dom.js";

// Lists are polled instead of following the order stream. So a page costs the same however busy the cluster is,
// and it also sees prices and holds change.
const REFRESH_MS = 1000;
const REFRESH_AFTER_ERROR_MS = 5000;
const TYPING_PAUSE_MS = 150;
const TICK_MS = 200;
const HOLDS_SHOWN = 5;
const HOLD_LINES_SHOWN = 3;

const account = () => byId("account").value.trim() || undefined;
const grouped = (number) => number.toLocaleString("en-US");
const twoDigits = (number) => String(number).padStart(2, "0");
// Sums of cents can be too large for a floating-point number.
const cents = (price) => BigInt(Math.round(price * 100));
const money = (sum) => (sum < 0n ? `−${money(-sum)}` : `${grouped(sum / 100n)}.${twoDigits(sum % 100n)}`);
const amount = ({ type, quantity, price }) => cents(price) * BigInt(type === "buy" ? quantity : -quantity);
const total = (lines) => money(lines.reduce((sum, line) => sum + amount(line), 0n));
const utc = (time) => `${time.slice(0, 10)} ${time.slice(11, 19)} UTC`;
const details = (...texts) => html`<small>${texts.filter(Boolean).join(" · ")}</small>`;
const button = (action, title, subject) =>
  html`<button data-action="${action}" aria-label="${title} ${subject}">${title}</button>`;
const ACTIONS_TITLE = html`<span class="visually-hidden">Actions</span>`;
const table = (titles, rows) =>
  html`<table data-key="rows"><thead><tr>${titles.map((title) => html`<th scope="col">${title}</th>`)}</tr></thead><tbody>${rows}</tbody></table>`;

// One page of a list of the API. `read(get, cursor)` requests it, `row(item)` renders an item, and `empty()` is the text
// for no items.
class List {
  // Undefined until the first response.
  items;
  // The cursors that led from the first page to this one.
  cursors = [];
  dueAt = 0;

  constructor(options) {
    Object.assign(this, options);
  }

  // Discards an in-flight response, because it may be from before the user's last action.
  refresh(delayMs = 0) {
    this.reading?.abort();
    this.dueAt = performance.now() + delayMs;
  }

  turnTo(cursors, delayMs) {
    Object.assign(this, { cursors, isTurning: true });
    this.refresh(delayMs);
  }

  async load() {
    this.dueAt = Infinity;
    this.reading = new AbortController();
    const { signal } = this.reading;
    const get = (path, query) =>
      call(`${path}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`, { signal });
    const { data, error, cluster, next_after: after, next_before: before } = await this.read(get, this.cursors.at(-1));
    if (signal.aborted) return;
    // After an error, the last known items stay, unless they belong to another page or search.
    if (data || this.isTurning) Object.assign(this, { items: data?.positions ?? data, next: after ?? before, cluster });
    Object.assign(this, { error, isTurning: false });
    this.dueAt = performance.now() + (error ? REFRESH_AFTER_ERROR_MS : REFRESH_MS);
    if (this.items?.length === 0 && !this.next && this.cursors.length > 0) this.turnTo(this.cursors.slice(0, -1));
    else render();
  }

  render() {
    const { id, items, error, cursors, next } = this;
    // The hint after the semicolon is for API clients. This page retries automatically.
    const problem = error && `Cannot update the ${id}: ${error.message.split(";")[0]}`;
    const note = items ? items.length === 0 && (next ? `No ${id} on this page.` : this.empty()) : "Loading …";
    show(
      byId(`${id}-list`),
      html`
      ${items?.length > 0 && table(this.titles, items.map(this.row))}
      <p data-key="note" role="status" class="${error ? "bad" : "note"}">${problem ?? note}</p>
      <div data-key="pages" class="buttons">${cursors.length > 0 && button("previous", "Previous", id)}${Boolean(next) && button("next", "Next", id)}</div>`,
    );
  }
}

const stocks = new List({
  id: "stocks",
  titles: ["Stock", "Price", "Available", ACTIONS_TITLE],
  empty: () => (byId("search").value ? "No name starts with this text. Names are case-sensitive." : "No stocks yet."),
  // Names are case-sensitive. If none matches, this tries the usual spellings.
  async read(get, after) {
    const text = byId("search").value.trim();
    for (const prefix of new Set([
      text,
      text.charAt(0).toUpperCase() + text.slice(1),
      text.toUpperCase(),
      text.toLowerCase(),
    ])) {
      const page = await get("/stocks", { prefix, after, limit: 10 });
      if (page.error?.kind === "invalid_request") break;
      if (page.error || page.data.length > 0) return page;
    }
    return { data: [] };
  },
  row(stock) {
    const { name, price, quantity, on_hand: onHand, held, open, sellers, max_per_account: max } = stock;
    const sides = possibleSides(stock);
    const rule = { owners: "only owners sell", nobody: "no resale" }[sellers];
    return html`<tr data-key="${name}">
      <th scope="row"><a href="#history" data-action="history" title="Show the history">${name}</a>${details(!open && "closed", max !== undefined && `${grouped(max)} per account`, rule, lacksAccount(stock) && "needs an account")}</th>
      <td>${money(cents(price))}</td>
      <td>${quantity > 0 ? grouped(quantity) : "sold out"}${details(held > 0 && `${grouped(held)} held`, held > onHand && `only ${grouped(onHand)} exist`)}</td>
      <td><div class="slots trading">
        ${sides.includes("buy") && button("buy", "Buy", name)}${sides.includes("sell") && button("sell", "Sell", name)}
        ${sides.length > 0 && button("add", "Add", `${name} to the basket`)}
      </div>${may("manage") && button("manage", "Manage", name)}</td></tr>`;
  },
});

const lacksAccount = (stock) => !account() && (stock.sellers === "owners" || stock.max_per_account !== undefined);

// The sides on which at least one unit can be traded, as far as this page knows.
function possibleSides(stock) {
  if (!may("trade") || !stock.open || lacksAccount(stock)) return [];
  const hasAllPositions = positions.items && !positions.next && positions.cursors.length === 0;
  const position =
    positions.items?.find(({ name }) => name === stock.name) ?? (hasAllPositions && { quantity: 0, held: 0 });
  const isAtLimit = position && position.quantity + position.held >= (stock.max_per_account ?? Infinity);
  const isFull = stock.on_hand >= (stock.max_quantity ?? Infinity);
  const maySell = stock.sellers === "owners" ? !position || position.quantity > 0 : stock.sellers !== "nobody";
  return [stock.quantity > 0 && !isAtLimit && "buy", maySell && !isFull && "sell"].filter(Boolean);
}

// The API hides the keys of other tokens. Only an administrator may change their baskets and orders.
const mayChange = ({ key }) => may("admin") || (may("trade") && !key.startsWith("hidden:"));

// `4:07`, `23:59:07`.
function countdown(seconds) {
  const minutes = Math.floor(seconds / 60);
  return `${minutes < 60 ? minutes : `${Math.floor(minutes / 60)}:${twoDigits(minutes % 60)}`}:${twoDigits(seconds % 60)}`;
}

const holds = new List({
  id: "holds",
  titles: ["Basket", "Time left", ACTIONS_TITLE],
  empty: () => `No open holds${account() ? ` of ${account()}` : ""}.`,
  read: (get, after) => get("/baskets", { account: account(), after, limit: HOLDS_SHOWN }),
  row(hold) {
    const { id, lines } = hold;
    const leftMs = Date.parse(hold.expires) - serverTimeMs();
    const shown = lines
      .slice(0, HOLD_LINES_SHOWN)
      .map(({ quantity, name }) => html`<div>${grouped(quantity)}&nbsp;×&nbsp;${name}</div>`);
    const more = lines.length > shown.length && `and ${grouped(lines.length - shown.length)} more`;
    return html`<tr data-key="${id}">
      <th scope="row">${shown}${details(more, `basket ${id}`, !account() && hold.account, `total ${total(lines)}`)}</th>
      <td><span role="timer">${leftMs > 0 ? countdown(Math.floor(leftMs / 1000)) : "expired"}</span></td>
      <td>${leftMs > 0 && mayChange(hold) && ["Confirm", "Change", "Cancel"].map((title) => button(title.toLowerCase(), title, `basket ${id}`))}</td></tr>`;
  },
});

const positions = new List({
  id: "positions",
  titles: ["Stock", "Owned", "Held"],
  empty: () => (account() ? `${account()} has no positions.` : "Enter an account to see what it owns."),
  read(get, after) {
    // The browser would remove these from the path, so the frontend could not reject them.
    if ([".", ".."].includes(account())) return { error: { message: "account must have a letter or a digit" } };
    return account() ? get(`/accounts/${encodeURIComponent(account())}`, { after, limit: 10 }) : { data: [] };
  },
  row: ({ name, quantity, held }) =>
    html`<tr data-key="${name}"><th scope="row">${name}</th><td>${grouped(quantity)}</td><td>${grouped(held)}</td></tr>`,
});

const inWords = ({ type, quantity, name, returns }) =>
  `${returns ? "returned" : { buy: "bought", sell: "sold" }[type]} ${grouped(quantity)} ${name}`;

const orders = new List({
  id: "orders",
  titles: ["Order", "Price", ACTIONS_TITLE],
  empty: () => `No orders${account() ? ` of ${account()}` : ""} yet.`,
  async read(get, before) {
    const page = await get("/orders", { order: "desc", account: account(), before, limit: 8 });
    // Newer orders do not push out the one with the keyboard focus.
    const key = byId("orders").querySelector("tr:has(:focus-visible)")?.dataset.key;
    const focused = page.cluster === this.cluster && this.items?.find(({ number }) => String(number) === key);
    if (focused && page.data?.at(-1)?.number > focused.number) page.data.push(focused);
    return page;
  },
  row(order) {
    const { number, time, basket, returns, returned } = order;
    const origin = returns ? `from order ${returns}` : basket && `basket ${basket}`;
    return html`<tr data-key="${number}">
      <th scope="row">${inWords(order)}${details(`order ${number}`, utc(time), !account() && order.account, origin, returned > 0 && `${grouped(returned)} returned`, order.restock === false && "not restocked")}</th>
      <td>${money(cents(order.price))}</td>
      <td>${order.type === "buy" && returned < order.quantity && mayChange(order) && button("return", "Return", `order ${number}`)}</td></tr>`;
  },
});

const signed = (units) => (units > 0 ? `+${grouped(units)}` : units < 0 && `−${grouped(-units)}`);

// The history of the stock `name`, oldest first.
const events = new List({
  id: "events",
  titles: ["Event", "On hand", "Held"],
  empty: () => "No events.",
  read: (get, after) => (events.name ? get("/events", { name: events.name, after, limit: 10 }) : { data: [] }),
  row({ number, time, type, token, reference, changes }) {
    const change = changes.find(({ name }) => name === events.name);
    return html`<tr data-key="${number}">
      <th scope="row">${events.name}: ${type.replace("_", " ")}${details(utc(time), token, reference)}</th>
      <td>${signed(change.on_hand)}</td><td>${signed(change.held)}</td></tr>`;
  },
});

const lists = { stocks, holds, positions, orders, events };

// The lines that the user has chosen, by name: { name, type, quantity, price, sellers, problem? }.
const basket = new Map();

function renderBasket() {
  const lines = [...basket.values()];
  const row = (line) => html`<tr data-key="${line.name}">
    <th scope="row">${line.name}${details(`at ${money(cents(line.price))}`)}<small class="bad" role="alert">${line.problem}</small></th>
    <td>
      <select aria-label="Buy or sell ${line.name}"><option>buy</option>${line.sellers !== "nobody" && html`<option>sell</option>`}</select>
      <input type="number" required min="1" max="${byId("quantity").max}" value="${line.quantity}" aria-label="Quantity of ${line.name}">
    </td>
    <td><button data-action="remove" aria-label="Remove ${line.name}">×</button></td></tr>`;
  const holding = html`${button("hold", "Hold", "the basket")}<select id="hold-seconds" aria-label="Duration of the hold">
    <option value="60">1 min</option><option value="600" selected>10 min</option><option value="3600">1 hour</option><option value="86400">1 day</option></select>`;
  const content = html`${table(["Stock", "Quantity", ACTIONS_TITLE], lines.map(row))}<div class="buttons">
    <strong role="status">Total ${total(lines)}</strong>${lines.every(({ type }) => type === "buy") && holding}
    <button class="primary" data-action="order">Order now</button></div>`;
  show(
    byId("basket-list"),
    lines.length > 0 ? content : html`<p class="note">Add stocks to trade them together: all lines or none.</p>`,
  );
}

function render() {
  for (const list of Object.values(lists)) list.render();
  renderBasket();
}

function tick() {
  if (!sender || document.hidden || document.body.dataset.view !== "market") return;
  for (const list of Object.values(lists)) if (list.dueAt <= performance.now()) list.load();
  holds.render();
}

// The price that the page shows is the limit, so nobody pays more or gets less than they saw.
const requestLine = ({ name, type, quantity, price }) => ({ name, type, quantity, limit_price: price });

function chooseStock(action, stock) {
  if (!byId("quantity").reportValidity()) return;
  const [{ name, price }, quantity] = [stock, byId("quantity").valueAsNumber];
  if (action === "add") {
    // A line starts as a buy even if the stock is sold out, so that nobody sells by accident.
    const line = basket.get(name) ?? { name, sellers: stock.sellers, type: "buy", quantity: 0 };
    basket.set(name, { ...line, price, quantity: line.quantity + quantity, problem: undefined });
    announce(`added ${grouped(quantity)} ${name} to the basket`);
  } else {
    submit(`${action}ing ${grouped(quantity)} ${name}`, "/orders", {
      ...requestLine({ name, type: action, quantity, price }),
      account: account(),
    });
  }
}

function submitBasket(doing, holdSeconds) {
  if (![...byId("basket").querySelectorAll("input")].every((input) => input.reportValidity())) return;
  submit(doing, "/baskets", {
    lines: [...basket.values()].map(requestLine),
    account: account(),
    hold_seconds: holdSeconds,
  });
}

// Closes a dialog and calls `send`. If that would send nothing, the dialog stays open and says why.
function closeAndSend(id, send) {
  const reason = obstacle();
  byId(`${id}-note`).textContent = reason ? `Nothing was sent: ${reason}` : "";
  if (reason) return;
  byId(id).close();
  send();
}

// Shows a dialog, and calls `send` if the user submits it with its first button.
function ask(id, title, send) {
  byId(`${id}-title`).textContent = title;
  byId(`${id}-note`).textContent = "";
  byId(id).onsubmit = (event) => {
    if (!event.submitter.value) return;
    event.preventDefault();
    closeAndSend(id, send);
  };
  byId(id).showModal();
}

function askForReturn({ number, name, quantity: bought, returned, price }) {
  const quantity = bought - returned;
  // After a restore, the same number can belong to another order.
  const headers = { "X-Cluster-Id": orders.cluster };
  const input = Object.assign(byId("return-quantity"), { value: "", max: quantity });
  const broken = Object.assign(byId("return-broken"), { checked: false });
  ask("return", `Return order ${number}: ${grouped(quantity)} ${name} at ${money(cents(price))}`, () => {
    const body = { quantity: input.value ? input.valueAsNumber : undefined, restock: !broken.checked };
    submit(`returning order ${number}`, `/orders/${number}/returns`, body, headers);
  });
}

function askForStockChange({ name, price, on_hand: onHand, open, version }) {
  const headers = { "X-Cluster-Id": stocks.cluster };
  const count = Object.assign(byId("manage-count"), { value: "", placeholder: onHand });
  const newPrice = Object.assign(byId("manage-price"), { value: "", placeholder: money(cents(price)) });
  const isOpen = Object.assign(byId("manage-open"), { checked: open });
  // An earlier count would put the units that were sold since then on sale again.
  const isCountNew = Object.assign(byId("manage-counted"), { checked: false, required: false });
  count.oninput = () => void (isCountNew.required = count.value !== "");
  ask("manage", `Manage ${name}`, () => {
    const changes = {
      // What is sold while the dialog is open still counts.
      ...(count.value && { on_hand: count.valueAsNumber, since: { version, on_hand: onHand } }),
      ...(newPrice.value && { price: newPrice.valueAsNumber }),
      ...(isOpen.checked !== open && { open: isOpen.checked }),
    };
    if (Object.keys(changes).length > 0)
      submit(`changing ${name}`, "/admin/stocks", { action: "set", name, ...changes }, headers);
  });
}

// Buys the lines that the page shows, and no others. A request without a version does that for an unchanged hold, and
// an administrator may also send it for the hold of another token.
function confirmHold({ id, version }) {
  submit(`confirming basket ${id}`, `/baskets/${id}/confirm`, version > 1 ? { version } : {});
}

// A hold's lines by stock: { name, held, quantity }. The dialog cannot offer single lines, because the service always
// keeps the first units of a stock.
function stocksOf({ lines }) {
  const byName = new Map(lines.map(({ name }) => [name, { name, held: [], quantity: 0 }]));
  for (const line of lines) {
    byName.get(line.name).held.push(line);
    byName.get(line.name).quantity += line.quantity;
  }
  return [...byName.values()];
}

// A change resets a price that a manager has set, unless it is sent again, and the API does not say which prices those
// are. The units then get the price of a later line, or the listed one. A limit catches that only if it is a rise.
const lowestPrice = ({ held, listed }, index) => Math.min(listed, ...held.slice(index + 1).map(({ price }) => price));
const mayGetCheaper = (choice) => choice.held.some(({ price }, index) => price > lowestPrice(choice, index));

// The lines that give each stock its `wanted` quantity: { name, type, quantity, price, choice, hasAdded?, setsPrice? }.
// `setsPrice` is "guessed" or "needed". It is the last resort, because such a price is no longer reserved.
function changedLines(hold, choices) {
  const left = new Map(choices.map(({ name, wanted }) => [name, wanted]));
  return hold.lines.flatMap((line) => {
    const choice = choices.find(({ name }) => name === line.name);
    const { name, held, listed } = choice;
    const quantity = Math.min(line.quantity, left.get(name));
    left.set(name, left.get(name) - quantity);
    const setsPrice = may("manage") && line.price > lowestPrice(choice, held.indexOf(line)) && "guessed";
    const kept = { ...line, choice, quantity, setsPrice };
    const added = line === held.at(-1) ? left.get(name) : 0;
    const listedPart = (units) => ({ ...line, choice, quantity: units, price: listed, hasAdded: true });
    const parts = added > 0 && line.price === listed ? [listedPart(quantity + added)] : [kept, listedPart(added)];
    return parts.filter((part) => part.quantity > 0);
  });
}

// What the user must accept before a stock of a hold is changed.
function priceWarnings(choice) {
  const { name, held, quantity, wanted, listed } = choice;
  if (wanted === 0) return [];
  const price = money(cents(listed));
  const lowest = money(cents(lowestPrice(choice, 0)));
  return [
    wanted > quantity && listed !== held.at(-1).price && `Each added ${name} costs ${price}.`,
    !may("manage") &&
      mayGetCheaper(choice) &&
      `If a manager has set the price of ${name}, it can fall as low as ${lowest}.`,
  ].filter(Boolean);
}

// Adds the `listed` price to each choice that keeps units. Then reads the hold, last because a change cannot name the
// version that it expects.
async function checkHold(id, choices, signal) {
  for (const choice of choices.filter(({ wanted }) => wanted > 0)) {
    const { data, error } = await call(`/stocks/${encodeURIComponent(choice.name)}`, { signal });
    if (error) return { error };
    choice.listed = data.price;
  }
  return call(`/baskets/${id}`, { signal });
}

const submitHoldChange = ({ id }, body) => submit(`changing basket ${id}`, `/baskets/${id}/change`, body);

// Sends the lines. Each rejection that reveals whose price a line has corrects that line, and they are sent again.
async function changeQuantities(hold, lines, deadline) {
  const sent = lines.map((line) => ({ ...requestLine(line), ...(line.setsPrice && { price: line.price }) }));
  const error = await submitHoldChange(hold, { lines: sent, ...deadline });
  // Only the first failure counts, because it shifts the units of the later lines.
  const { index, price } = error?.lines?.find(({ kind }) => kind === "price_limit") ?? {};
  if (index === undefined) return;
  const { name, choice } = lines[index];
  // If the line was offered the units of a guessed line before it, those have a reserved price.
  const earlier = lines.slice(0, index).filter((line) => line.name === name);
  const since = earlier.findLastIndex(({ setsPrice }) => !setsPrice) + 1;
  const reserved = earlier.slice(since).find((line) => line.setsPrice === "guessed" && line.price === price);
  // Otherwise a manager has set its price, unless the listed price has just risen.
  const isKnown = price <= choice.listed || choice.held.some((line) => line.price === price);
  if (!reserved && (!isKnown || lines[index].hasAdded || lines[index].setsPrice)) return;
  if (!may("manage")) {
    const reason = `a manager has set the price of ${name}, and keeping it needs the scope 'manage'`;
    return showResult(`basket ${hold.id} is unchanged: ${reason}`, true);
  }
  (reserved ?? lines[index]).setsPrice = !reserved && "needed";
  await changeQuantities(hold, lines, deadline);
}

// Shows the dialog, or replaces its content. It stays open until the change can be sent.
function askForHoldChange(hold, note = "") {
  const dialog = byId("change");
  const minutes = byId("change-minutes");
  const shown = stocksOf(hold);
  const field = ({ name, held, quantity }) =>
    html`<label>${name}${details(...held.map((line) => `${grouped(line.quantity)} at ${money(cents(line.price))}`))}
      <input type="number" required min="0" value="${quantity}"></label>`;
  byId("change-title").textContent = `Change basket ${hold.id}`;
  byId("change-lines").innerHTML =
    html`${shown.map(field)}<p id="change-note" class="bad" role="alert" tabindex="-1"></p>`.markup;
  byId("change-note").textContent = note;
  const inputs = [...byId("change-lines").querySelectorAll("input")];
  const saveButton = dialog.querySelector(".primary");
  let checking;
  function stopChecking() {
    checking?.abort();
    saveButton.ariaDisabled = null;
  }

  async function save() {
    stopChecking();
    const deadline = minutes.value ? { hold_seconds: minutes.valueAsNumber * 60 } : undefined;
    const choices = shown.map((stock, index) => ({ ...stock, wanted: inputs[index].valueAsNumber }));
    if (choices.every(({ wanted, quantity }) => wanted === quantity)) {
      if (deadline) closeAndSend("change", () => submitHoldChange(hold, deadline));
      else dialog.close();
      return;
    }
    const { signal } = (checking = new AbortController());
    saveButton.ariaDisabled = "true";
    const { data, error } = await checkHold(hold.id, choices, signal);
    if (signal.aborted || !dialog.open) return;
    stopChecking();
    if (data && data.version !== hold.version) {
      askForHoldChange(data, "Someone else has changed this hold. These are its quantities now.");
      return;
    }
    const warnings = error ? [] : choices.flatMap(priceWarnings);
    const question = warnings.length > 0 && `${warnings.join(" ")} Save again to accept.`;
    if (error) {
      byId("change-note").textContent = `Cannot check the hold: ${error.message.split(";")[0]}`;
    } else if (question && question !== byId("change-note").textContent) {
      byId("change-note").textContent = question;
      // In a field or on the button, a second Enter would accept the warning unread.
      byId("change-note").focus();
    } else {
      closeAndSend("change", () => changeQuantities(hold, changedLines(hold, choices), deadline));
    }
  }

  dialog.onclose = stopChecking;
  dialog.oninput = () => {
    stopChecking();
    const isEmpty = inputs.every((input) => input.valueAsNumber === 0);
    inputs[0].setCustomValidity(isEmpty ? "Keep at least one unit, or close this and cancel the hold." : "");
  };
  // The second half of a double click would accept a warning that the user has not read.
  saveButton.onclick = ({ detail: clicks }) => clicks <= 1;
  dialog.onsubmit = (event) => {
    if (!event.submitter.value) return;
    event.preventDefault();
    save();
  };
  if (dialog.open) {
    byId("change-note").focus();
  } else {
    minutes.value = "";
    dialog.showModal();
  }
}

function handleClick(event) {
  const { target, detail: clicks } = event;
  const { action } = target.dataset;
  // The second half of a double click could hit a new price, or a row that has moved up.
  if (!action || (clicks > 1 && !["add", "next", "previous"].includes(action))) return;
  const [list, key] = [lists[target.closest("section").id], target.closest("tr")?.dataset.key];
  if (["buy", "sell", "add"].includes(action))
    chooseStock(
      action,
      stocks.items.find(({ name }) => name === key),
    );
  if (action === "manage") askForStockChange(stocks.items.find(({ name }) => name === key));
  if (action === "change") askForHoldChange(holds.items.find(({ id }) => String(id) === key));
  if (action === "history") {
    // The URL fragment selects the view.
    event.preventDefault();
    Object.assign(events, { name: key, items: undefined }).turnTo([]);
    Object.assign(byId("history"), { hidden: false }).scrollIntoView({ block: "nearest" });
  }
  if (action === "remove") basket.delete(key);
  if (action === "order") submitBasket("ordering the basket");
  if (action === "hold") submitBasket("holding the basket", Number(byId("hold-seconds").value));
  if (action === "confirm") confirmHold(holds.items.find(({ id }) => String(id) === key));
  if (action === "cancel") submit(`cancelling basket ${key}`, `/baskets/${key}/cancel`, {});
  if (action === "return") askForReturn(orders.items.find(({ number }) => String(number) === key));
  if (action === "next" && !list.isTurning) list.turnTo([...list.cursors, list.next]);
  if (action === "previous") list.turnTo(list.cursors.slice(0, -1));
  renderBasket();
  tick();
}

function handleInput({ target }) {
  if (target.id === "search") stocks.turnTo([], TYPING_PAUSE_MS);
  if (target.id === "account") {
    sessionStorage.setItem("account", target.value);
    // The buttons of the previous account's rows must not stay under the new name.
    for (const list of [holds, positions, orders])
      Object.assign(list, { items: undefined }).turnTo([], TYPING_PAUSE_MS);
    render();
  }
  const line = basket.get(target.closest("tr")?.dataset.key);
  if (!line) return;
  if (target.matches("select")) line.type = target.value;
  else line.quantity = target.validity.valid ? target.valueAsNumber : 0;
  line.problem = undefined;
  renderBasket();
}

const forWhom = ({ account }) => (account ? `for ${account}` : "without an account");

function showDecision(sent, data, error, path) {
  // The lines of a changed hold are not those of the basket on this page.
  const ordered = path === "/baskets" ? sent.lines : [];
  for (const [index, { name, type, quantity }] of ordered.entries()) {
    const [line, failure] = [basket.get(name), error?.lines?.find((failed) => failed.index === index)];
    // Units that were added while the request was in flight stay in the basket.
    if (data && line?.type === type && line.quantity > quantity) line.quantity -= quantity;
    else if (data) basket.delete(name);
    else if (line) Object.assign(line, { problem: failure?.message, price: failure?.price ?? line.price });
  }
  if (error) {
    const isMarked = error.lines && ordered.length > 0 && basket.size > 0;
    showResult(
      isMarked ? "the basket was rejected, and nothing has changed; check the marked lines" : error.message,
      true,
    );
  } else if ("shortfall" in data) {
    showResult(
      `changed ${data.name}${data.shortfall > 0 ? `; ${grouped(data.shortfall)} more are held than exist` : ""}`,
      data.shortfall > 0,
    );
  } else if (data.lines) {
    showResult(`basket ${data.id} ${data.state}: total ${total(data.lines)}, ${forWhom(data)}`, false);
    // The oldest holds come first, so a new one can be on a later page.
    if (data.state === "held" && holds.items?.length >= HOLDS_SHOWN) holds.turnTo([data.id - 1]);
  } else {
    showResult(`order ${data.number}: ${inWords(data)} at ${money(cents(data.price))}, ${forWhom(data)}`, false);
    const stock = stocks.items?.find(({ name, version }) => name === data.name && version < data.stock_version);
    if (stock && data.restock !== false) stock.quantity += data.type === "buy" ? -data.quantity : data.quantity;
  }
  for (const list of Object.values(lists)) list.refresh();
  render();
  tick();
}

// Called when the token's name, scopes or account have changed.
export function resetMarket() {
  const value = sender.account ?? sessionStorage.getItem("account") ?? "";
  Object.assign(byId("account"), { value, readOnly: Boolean(sender.account) });
  for (const list of Object.values(lists)) Object.assign(list, { items: undefined }).turnTo([]);
  render();
  tick();
}

export function startMarket() {
  byId("market-view").addEventListener("click", handleClick);
  byId("market-view").addEventListener("input", handleInput);
  // A key that is held down would press its button repeatedly, even at a new price.
  byId("market-view").addEventListener("keydown", (event) => {
    if (event.repeat && event.key === "Enter") event.preventDefault();
  });
  startOperations(showDecision);
  setInterval(tick, TICK_MS);
}
