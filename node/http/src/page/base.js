"use strict";
// Formats, requests and elements that all views share. The scripts here are joined into one
// script, in the order of `SCRIPT` in status.rs.
//
// Names and stored content are untrusted, so they are shown with textContent only, never as HTML.

// ---- Formats ----

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${bytes.toFixed(bytes < 10 && unit > 0 ? 1 : 0)} ${units[unit]}`;
}

function duration(ms) {
  const s = Math.max(0, ms) / 1000;
  if (s < 120) return `${Math.floor(s)} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  return s < 172_800 ? `${Math.floor(s / 3600)} h` : `${Math.floor(s / 86_400)} days`;
}

const NUMBERS = new Intl.NumberFormat("en");
const count = (number) => NUMBERS.format(Math.round(number));
const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
const rateText = (rate) => (rate > 0 && rate < 9.95 ? rate.toFixed(1) : count(rate));
const known = (value, show = String) => (value == null ? "" : show(value));

const sum = (items, numberOf) => items.reduce((total, item) => total + numberOf(item), 0);

const padded = (number, digits = 2) => String(number).padStart(digits, "0");
const time = (date) => [date.getHours(), date.getMinutes(), date.getSeconds()].map((it) => padded(it)).join(":");
const day = (date) => `${date.getFullYear()}-${padded(date.getMonth() + 1)}-${padded(date.getDate())}`;

/// A local time with milliseconds, and with its date unless that is today.
function moment(ms) {
  const date = new Date(ms);
  return `${day(date) === day(new Date()) ? "" : `${day(date)} `}${time(date)}.${padded(date.getMilliseconds(), 3)}`;
}

/// Escapes control characters other than tab and newline, and those that reorder text.
function visible(text) {
  const escape = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(/[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, escape);
}

// ---- Requests ----

/// A node waits up to ten seconds for a leader before it refuses a read.
const READ_MAX_MS = 15_000;

/// Adds a query to a path or a fragment. Parameters that are null or empty are left out.
function withQuery(path, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/// Gets the lines of JSON of a response. Throws an error with the HTTP `status`, if there is one.
async function getLines(path, parameters, signal, timeoutMs = READ_MAX_MS) {
  const request = new AbortController();
  const abort = () => request.abort();
  const timer = setTimeout(abort, timeoutMs);
  signal?.addEventListener("abort", abort);
  let response, text;
  try {
    // `fetch` refuses a relative URL if the page's own URL contains a token.
    response = await fetch(location.origin + withQuery(path, parameters), { signal: request.signal });
    text = await response.text();
  } catch {
    throw Object.assign(new Error("the node does not answer"), { isSilence: true });
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
  if (signal?.aborted) throw new Error("the view was closed");
  if (response.ok) return text.split("\n").filter(Boolean).map((line) => JSON.parse(line));
  const message = text.startsWith('{"error"') ? JSON.parse(text).error.message : `HTTP status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status });
}

/// Runs `step` every `everyMs` until `signal` aborts. A slow step is followed by a longer pause, so
/// that open pages do not add to the load of a busy node.
async function repeat(everyMs, signal, step) {
  while (!signal?.aborted) {
    const begun = performance.now();
    await step();
    const tookMs = performance.now() - begun;
    await pause(Math.max(everyMs - tookMs, Math.min(tookMs, 5 * everyMs)));
  }
}

/// Waits. Ends early when the page becomes visible, because browsers throttle hidden pages' timers.
function pause(ms) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    if (document.hidden) document.addEventListener("visibilitychange", end);
  });
}

// ---- Elements ----

const byId = (id) => document.getElementById(id);

/// Changes a text only if it differs, to keep selections and not to trigger screen readers.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/// Sets an attribute, or removes it if the value is empty.
function setAttribute(element, name, value) {
  if (!value) element.removeAttribute(name);
  else if (element.getAttribute(name) !== value) element.setAttribute(name, value);
}

/// Shows an element with this text, or hides it if the text is empty.
function setNotice(element, text) {
  setText(element, text);
  element.hidden = !text;
}

/// Creates an element. Children that are strings become text nodes.
function create(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) setAttribute(element, name, value);
  element.append(...children);
  return element;
}

/// Gives `parent` one child per item, in their order. The children of items that were shown before
/// stay in place, so that they keep their focus and selection.
function reconcile(parent, items, keyOf, createChild) {
  const keys = new Set(items.map(keyOf));
  for (const child of [...parent.children]) if (!keys.has(child.key)) child.remove();
  const existing = new Map([...parent.children].map((child) => [child.key, child]));
  let next = parent.firstChild;
  return items.map((item) => {
    const child = existing.get(keyOf(item)) ?? Object.assign(createChild(item), { key: keyOf(item) });
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
    return child;
  });
}

/// A table that is updated in place. Each column is `[class, heading, cellOf]`. `cellOf(item)`
/// returns a text, or an object with `text` and optionally `href` and `tone`, or with `chart`.
class Table {
  constructor(parent, label, columns, keyOf) {
    // The roles are explicit because browsers drop the implicit ones in the layout for phones.
    const headings = columns.map(([style, heading]) => create("th", { role: "columnheader", class: style }, heading));
    const head = create("thead", { role: "rowgroup" }, create("tr", { role: "row" }, ...headings));
    this.body = create("tbody", { role: "rowgroup" });
    this.table = create("table", { role: "table", "aria-label": label, hidden: "hidden" }, head, this.body);
    this.empty = create("p", { class: "empty" }, "Waiting for the node…");
    this.columns = columns;
    this.keyOf = keyOf;
    parent.replaceChildren(this.table, this.empty);
  }

  show(items, emptyText = "") {
    this.table.hidden = items.length === 0;
    setNotice(this.empty, items.length ? "" : emptyText);
    const createCell = ([, heading], at) =>
      create(at === 0 ? "th" : "td", { role: at === 0 ? "rowheader" : "cell", "data-heading": heading });
    const createRow = () => create("tr", { role: "row" }, ...this.columns.map(createCell));
    reconcile(this.body, items, this.keyOf, createRow).forEach((row, at) => {
      this.columns.forEach(([style, , cellOf], column) => showCell(row.cells[column], style, cellOf(items[at])));
    });
  }
}

function showCell(cell, style, content) {
  const { text, href, tone = "", chart } = typeof content === "string" ? { text: content } : content;
  setAttribute(cell, "class", `${style} ${tone}`.trim());
  if (chart) return chart.draw(cell);
  if (Boolean(href) !== Boolean(cell.firstElementChild)) cell.replaceChildren(...(href ? [create("a")] : []));
  if (href) setAttribute(cell.firstChild, "href", href);
  setText(href ? cell.firstChild : cell, visible(text));
}

/// A bar that is filled by `share`, from 0 to 1.
function shareChart(share) {
  const draw = (parent) => {
    const bar = parent.querySelector(".share") ?? parent.appendChild(create("span", { class: "share" }));
    bar.style.setProperty("--share", `${100 * share}%`);
  };
  return { draw };
}

// ---- Rates ----

const SMOOTHED_MS = 6000;

/// The rate at which an offset grows, and its chart over the last `shownMs`.
class Meter {
  samples = [];
  points = [];

  constructor(shownMs) {
    this.shownMs = shownMs;
  }

  add(offset) {
    const now = performance.now();
    if (offset < this.samples.at(-1)?.offset) this.samples = [];
    // Samples in quick succession would give an erratic rate.
    if (now - this.samples.at(-1)?.now < 500) return;
    while (this.samples.length > 1 && now - this.samples[0].now > SMOOTHED_MS) this.samples.shift();
    const from = this.samples[0];
    if (from) this.points.push({ now, rate: ((offset - from.offset) * 1000) / (now - from.now) });
    this.samples.push({ now, offset });
    this.points = this.points.filter((point) => now - point.now <= this.shownMs);
  }

  /// Records a second; undefined until the second sample.
  get rate() {
    return this.points.at(-1)?.rate;
  }

  get peak() {
    return Math.max(0, ...this.points.map((point) => point.rate));
  }

  draw(parent) {
    if (!parent.firstChild) {
      const [svg, ...shapes] = ["svg", "polygon", "polyline"].map((tag) =>
        document.createElementNS("http://www.w3.org/2000/svg", tag));
      const attributes = { viewBox: "0 0 300 30", preserveAspectRatio: "none", "aria-hidden": "true" };
      for (const [name, value] of Object.entries(attributes)) svg.setAttribute(name, value);
      svg.append(...shapes);
      parent.append(svg);
    }
    const [area, line] = parent.firstChild.children;
    const [end, top] = [this.points.at(-1)?.now, Math.max(this.peak, 1)];
    // The points fill the chart's width, also before they cover `shownMs`.
    const spanMs = Math.max(end - this.points[0]?.now, 1);
    const places = this.points.map(({ now, rate }) => [300 - (300 * (end - now)) / spanMs, 29 - (28 * rate) / top]);
    line.setAttribute("points", places.join(" "));
    area.setAttribute("points", places.length ? `${places[0][0]},30 ${places.join(" ")} 300,30` : "");
  }
}

// ---- Stored content ----

/// Bytes of a record or value in a list: about one line on a wide screen.
const PREVIEW_BYTES = 256;
/// Bytes of an opened record or value. A phone lays out this much without a noticeable delay.
const OPENED_BYTES = 32 << 10;

const hexOf = (bytes) => Array.from(bytes, (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");

/// Content in one line. Content that is not UTF-8 is shown in hexadecimal.
function lineOf({ text, base64, cut }) {
  const begin = text?.slice(0, PREVIEW_BYTES);
  const line = text == null ? hexOf(atob(base64).slice(0, 64)) : visible(begin).replaceAll("\n", "↵");
  cut ||= text?.length > PREVIEW_BYTES;
  return create("span", { class: text ? "content" : "content quiet" }, line ? line + (cut ? "…" : "") : "empty");
}

/// Content in several lines: indented if it is JSON, as a hex dump if it is not UTF-8.
function blockOf({ text, base64 }) {
  if (text != null) return create("pre", {}, isJson(text) ? indented(text) : visible(text));
  const rows = atob(base64).match(/.{1,16}/gs) ?? [];
  const rowOf = (row, at) =>
    `${padded((at * 16).toString(16), 4)}  ${hexOf(row).padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`;
  return create("pre", { class: "dump" }, rows.map(rowOf).join("\n"));
}

function isJson(text) {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

/// Indents JSON token by token, because parsing it would round large numbers and drop repeated keys.
function indented(json) {
  const tokens = json.match(/"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[^\s"[\]{},:]+|\S/g);
  const block = document.createDocumentFragment();
  let [depth, plain] = [0, ""];
  // The limit keeps the output of deeply nested input small.
  const newline = () => `\n${"  ".repeat(Math.min(depth, 12))}`;
  tokens.forEach((token, at) => {
    if (token[0] === '"') {
      block.append(plain, create("span", { class: tokens[at + 1] === ":" ? "field" : "string" }, visible(token)));
      plain = "";
    } else if (token === "{" || token === "[") {
      depth++;
      plain += token + newline();
    } else if (token === "}" || token === "]") {
      depth--;
      plain += newline() + token;
    } else {
      plain += token === "," ? token + newline() : token.replace(":", ": ");
    }
  });
  block.append(plain);
  return block;
}

/// A row of a list of records or keys. Opening it shows the elements that `load` resolves to.
function createEntry(cells, load) {
  const entry = create("details", {}, create("summary", {}, ...cells));
  entry.addEventListener("toggle", async () => {
    entry.children[1]?.remove();
    if (!entry.open) return;
    const body = entry.appendChild(create("div", {}, create("p", {}, "Loading…")));
    body.replaceChildren(...(await load().catch((error) => [create("p", {}, `Cannot read this: ${error.message}.`)])));
  });
  return entry;
}

/// The line below opened content: facts about it, and a link to download all of it.
function captionOf(facts, { cut, bytes }, link) {
  const shortened = cut && bytes > OPENED_BYTES ? [`First ${size(OPENED_BYTES)} of ${size(bytes)}`] : [];
  return create("p", {}, ...[...shortened, ...facts].map((fact) => create("span", {}, fact)), link);
}
