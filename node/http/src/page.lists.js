// The overview, and the lists of streams, cursors, keys, locks and elections. The node filters and
// limits each list, so a page costs the same with ten names as with 100,000.

const LIST_EVERY_MS = 2000;
/// Longer, because the node reads its log to find the age of each cursor's oldest record.
const CURSORS_EVERY_MS = 5000;
const PAGE_ROWS = 50;
const OVERVIEW_ROWS = 8;
/// The most cursors that a node returns when asked for those that lag.
const LAGGING_MAX = 256;
/// The threshold of the alert `GravenCursorStalled`.
const STALLED_MS = 600_000;

const streamLink = (name, from) => withQuery("#stream", { name, from });

// ---- Cursors ----

function stateOf(cursor) {
  if (cursor.lag === 0) return { text: "caught up", tone: "good" };
  if (Math.min(cursor.lag_ms, cursor.still_ms) > STALLED_MS) return { text: "stalled", tone: "bad" };
  if (cursor.full) return { text: "full", tone: "bad" };
  return { text: "behind", tone: cursor.lag_ms > 60_000 ? "warn" : "quiet" };
}

const CURSOR_COLUMNS = [
  ["", "Cursor", (cursor) => cursor.name],
  ["name", "Stream", (cursor) => ({ text: cursor.stream, href: streamLink(cursor.stream) })],
  ["word state", "State", stateOf],
  ["", "Lag, records", (cursor) => count(cursor.lag)],
  ["", "Lag, time", (cursor) => (cursor.lag ? duration(cursor.lag_ms) : "")],
  ["", "Offset", (cursor) => ({
    text: String(cursor.offset),
    href: cursor.lag ? streamLink(cursor.stream, cursor.offset) : null,
  })],
  ["", "Last moved", (cursor) => `${duration(cursor.still_ms)} ago`],
  ["", "Workers", (cursor) => (cursor.workers ? count(cursor.workers) : "")],
  ["", "Failed", (cursor) =>
    cursor.failed ? { text: count(cursor.failed), href: streamLink(`${cursor.stream}/failed`) } : ""],
];

const cursorKey = (cursor) => `${cursor.stream}\n${cursor.name}`;

/// The cursors with the largest lag, the largest first, and when they were received.
let lagging = { cursors: [], at: -Infinity };

async function laggingCursors(signal) {
  if (performance.now() - lagging.at >= CURSORS_EVERY_MS) {
    const cursors = await getLines("/v1/cursors", { lagging: true }, signal);
    lagging = { cursors: cursors.sort((one, other) => other.lag - one.lag), at: performance.now() };
  }
  return lagging.cursors;
}

// ---- Streams ----

function retentionOf({ keep, keep_bytes }) {
  const age = { log: "as the log", "until-read": "until read" }[keep] ?? keep;
  if (keep_bytes == null) return age;
  return keep === "forever" ? size(keep_bytes) : `${age} or ${size(keep_bytes)}`;
}

/// The size of a stream. It is an upper bound once the whole log was trimmed, because the node does
/// not subtract that trim from each stream.
function sizeOf(stream) {
  const isBound = stream.kept_bytes > 0 && last?.status.nodes.some((node) => node.first_offset > 0);
  return (isBound ? "≤ " : "") + size(stream.kept_bytes);
}

function traitsOf({ closed, ttl, expires }) {
  const traits = [closed && "closed", ttl && `ttl ${duration(ttl * 1000)}`, expires && `expires ${expires}`];
  return traits.filter(Boolean);
}

function lagOf({ cursors: [worst, ...others] }) {
  if (!worst) return "";
  const more = others.length ? ` (+${others.length})` : "";
  return { text: `${worst.name} by ${count(worst.lag)}, ${duration(worst.lag_ms)}${more}`, tone: stateOf(worst).tone };
}

const STREAM_COLUMNS = [
  ["", "Stream", (stream) => ({ text: stream.name, href: streamLink(stream.name) })],
  ["", "Next offset", (stream) => count(stream.next_offset)],
  ["", "Size", sizeOf],
  ["", "Records/s", ({ meter }) => ({ text: known(meter.rate, rateText), tone: meter.rate ? "" : "quiet" })],
  ["trend", "Trend", ({ meter }) => ({ chart: meter })],
  ["word prose", "Retention", (stream) => [retentionOf(stream), ...traitsOf(stream)].join(", ")],
  ["word prose double", "Lagging cursors", lagOf],
];

/// The meters of the streams on display, by id.
let streamMeters = new Map();

/// Samples the offsets of these streams, and forgets all other streams.
function withMeters(streams) {
  streamMeters = new Map(streams.map(({ id }) => [id, streamMeters.get(id) ?? new Meter(60_000)]));
  for (const { id, next_offset } of streams) streamMeters.get(id).add(next_offset);
  return streams.map((stream) => ({ ...stream, meter: streamMeters.get(stream.id) }));
}

async function getStreams(selection, signal) {
  const [streams, cursors] = await Promise.all([
    getLines("/v1/streams", { ...selection, details: true }, signal).then(withMeters),
    laggingCursors(signal),
  ]);
  const cursorsOf = (stream) => cursors.filter((cursor) => cursor.stream === stream.name && cursor.lag > 0);
  return streams.map((stream) => ({ ...stream, cursors: cursorsOf(stream) }));
}

// ---- Keys ----

const contentOf = (key) => ({ ...key, text: key.value });

function createKey(key) {
  const cells = [
    create("span", { class: "key" }, visible(key.key)),
    lineOf(contentOf(key)),
    create("span", { class: "size quiet" }, `${key.cut ? `${size(key.bytes)}, ` : ""}rev ${key.revision}`),
  ];
  return createEntry(cells, async () => {
    // A name sorts before all others that begin with it.
    const [found] = await getLines("/v1/keys", { prefix: key.key, count: 1, preview: OPENED_BYTES });
    if (found?.key !== key.key) throw new Error("the key was deleted");
    const link = create("a", { href: `/v1/keys/${encodeURIComponent(key.key)}`, download: "value" }, "Download");
    return [blockOf(contentOf(found)), captionOf([`Revision ${found.revision}`], found, link)];
  });
}

/// A list of keys, with the interface of `Table`.
class KeyList {
  constructor(parent) {
    this.entries = create("div", { class: "entries" });
    this.empty = create("p", { class: "empty" }, "Waiting for the node…");
    parent.replaceChildren(this.entries, this.empty);
  }

  show(keys, emptyText) {
    setNotice(this.empty, keys.length ? "" : emptyText);
    // A key with a new revision gets a new entry, which stays open if the old one was.
    const opened = new Set([...this.entries.children].filter((entry) => entry.open).map((entry) => entry.keyName));
    const createChild = (key) => Object.assign(createKey(key), { keyName: key.key, open: opened.has(key.key) });
    reconcile(this.entries, keys, (key) => `${key.revision} ${key.key}`, createChild);
  }
}

// ---- Locks and elections ----

const holderColumns = (name, holder) => [
  ["", name, (lock) => lock.name],
  ["name", holder, (lock) => lock.holder],
  ["name double", "Value", (lock) => lock.value ?? ""],
  ["", "Held for", (lock) => duration(nodeNow() - lock.since)],
  ["", "Waiting", (lock) => ({ text: count(lock.waiting), tone: lock.waiting ? "warn" : "quiet" })],
  ["", "Fence", (lock) => String(lock.fence)],
];

// ---- Views ----

const byName = (item) => item.name;

/// For each list: its display, the name of an item, the source of items, and the text without any.
const LISTS = {
  streams: {
    title: "Streams",
    display: (parent) => new Table(parent, "Streams", STREAM_COLUMNS, byName),
    nameOf: byName,
    get: getStreams,
    none: "No streams. “graven append --stream NAME” creates one.",
  },
  cursors: {
    title: "Cursors",
    display: (parent) => new Table(parent, "Cursors", CURSOR_COLUMNS, cursorKey),
    get: async ({ prefix }, signal) =>
      (await laggingCursors(signal)).filter((it) => it.stream.startsWith(prefix) || it.name.startsWith(prefix)),
    note: () => lagging.cursors.length < LAGGING_MAX
      ? "The largest lag first."
      : `Only the ${LAGGING_MAX} cursors with the largest lag are searched. Open a stream to see its own.`,
    none: "No cursors. “graven work STREAM --cursor NAME” creates one.",
  },
  keys: {
    title: "Keys",
    display: (parent) => new KeyList(parent),
    nameOf: (key) => key.key,
    get: (selection, signal) => getLines("/v1/keys", { ...selection, preview: PREVIEW_BYTES }, signal),
    none: "No keys. “graven key put KEY VALUE” creates one.",
  },
  locks: {
    title: "Locks",
    display: (parent) => new Table(parent, "Locks", holderColumns("Lock", "Holder"), byName),
    nameOf: byName,
    get: (selection, signal) => getLines("/v1/locks", selection, signal),
    none: "No lock is held.",
  },
  elections: {
    title: "Elections",
    display: (parent) => new Table(parent, "Elections", holderColumns("Election", "Leader"), byName),
    nameOf: byName,
    get: (selection, signal) => getLines("/v1/elections", selection, signal),
    none: "No election has a leader.",
  },
};

function openList(kind, parameters, signal) {
  const { title, display, nameOf, get, note, none } = LISTS[kind];
  const [prefix, after] = [parameters.get("prefix") ?? "", parameters.get("after")];
  const list = display(byId("items"));
  const showPages = (first, next) => {
    for (const [id, href] of [["first-page", first], ["next-page", next]]) {
      setAttribute(byId(id), "href", href);
      byId(id).hidden = !first && !next;
    }
  };
  showPages();
  setText(byId("list-title"), title);
  setText(byId("list-note"), "");
  byId("kinds").hidden = kind !== "locks" && kind !== "elections";
  for (const link of byId("kinds").children) setAttribute(link, "aria-current", link.hash === `#${kind}` && "page");
  if (byId("prefix").value !== prefix) byId("prefix").value = prefix;
  const refresh = async () => {
    // One more than is shown tells whether there is a next page.
    const found = await get({ prefix, after, count: PAGE_ROWS + 1 }, signal);
    const items = nameOf ? found.slice(0, PAGE_ROWS) : found;
    const hasMore = items.length < found.length;
    list.show(items, prefix ? `No ${kind} begin with “${prefix}”.` : after ? `No further ${kind}.` : none);
    const link = (name) => withQuery(`#${kind}`, { prefix, after: name });
    showPages(after && link(null), hasMore && link(nameOf(items.at(-1))));
    const total = `${counted(items.length, kind.slice(0, -1))}${hasMore ? ", and more follow" : ""}.`;
    setText(byId("list-note"), `${items.length ? total : ""} ${found.length || prefix ? (note?.() ?? "") : ""}`);
  };
  return { section: "list", everyMs: LIST_EVERY_MS, refresh };
}

function openOverview(signal) {
  const cursorTable = new Table(byId("top-cursors"), "Cursors that lag", CURSOR_COLUMNS, cursorKey);
  const streamTable = LISTS.streams.display(byId("top-streams"));
  const refresh = async () => {
    const streams = await getStreams({ count: OVERVIEW_ROWS }, signal);
    cursorTable.show(lagging.cursors.filter((cursor) => cursor.lag > 0).slice(0, 5), "No cursor lags.");
    streamTable.show(streams, LISTS.streams.none);
  };
  return { section: "overview", everyMs: LIST_EVERY_MS, refresh };
}
