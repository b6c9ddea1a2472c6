// The overview, and the lists of topics, groups, keys, locks and elections. The node filters and
// limits each list, so a page costs the same with ten names as with 100,000.

const LIST_EVERY_MS = 2000;
const PAGE_ROWS = 50;
const OVERVIEW_ROWS = 8;

// ---- Topics ----

function retentionOf({ keep, keep_bytes }) {
  const age = { log: "as the log", "until-read": "until read" }[keep] ?? keep;
  if (keep_bytes == null) return age;
  return keep === "forever" ? size(keep_bytes) : `${age} or ${size(keep_bytes)}`;
}

/// Formats what a topic keeps. That is an upper bound once the whole log was trimmed, because the
/// node does not subtract that trim from each stream.
function kept(number, show) {
  const isBound = number > 0 && last?.status.nodes.some((node) => node.first_offset > 0);
  return (isBound ? "≤ " : "") + show(number);
}

function traitsOf({ closed, ttl, expires }) {
  const traits = [closed && "closed", ttl && `ttl ${duration(ttl * 1000)}`, expires && `expires ${expires}`];
  return traits.filter(Boolean);
}

function lagOf({ groups: [worst, ...others] }) {
  if (!worst) return "";
  const more = others.length ? ` (+${others.length})` : "";
  const text = `${worst.name} by ${count(worst.lag)}, ${duration(worst.lag_ms)}${more}`;
  return { text, tone: progressOf(worst).tone };
}

const TOPIC_COLUMNS = [
  ["", "Topic", (topic) => ({ text: topic.name, href: streamLink(topic.name) })],
  ["", "Partitions", (topic) => ({ text: count(topic.partitions), tone: topic.partitions > 1 ? "" : "quiet" })],
  ["", "Records", (topic) => kept(topic.kept_records, count)],
  ["", "Size", (topic) => kept(topic.kept_bytes, size)],
  ["", "Records/s", ({ meter }) => ({ text: known(meter.rate, rateText), tone: meter.rate ? "" : "quiet" })],
  ["trend", "Trend", ({ meter }) => ({ chart: meter })],
  ["word prose", "Retention", (topic) => [retentionOf(topic), ...traitsOf(topic)].join(", ")],
  ["word prose double", "Lagging groups", lagOf],
];

/// The meters of the topics on display, by id.
let topicMeters = new Map();

/// Samples the appended records of these topics, and forgets all other topics.
function withMeters(topics) {
  topicMeters = new Map(topics.map(({ id }) => [id, topicMeters.get(id) ?? new Meter(60_000)]));
  for (const { id, appended } of topics) topicMeters.get(id).add(appended);
  return topics.map((topic) => ({ ...topic, meter: topicMeters.get(topic.id) }));
}

async function getTopics(selection, signal) {
  const [topics, groups] = await Promise.all([
    getLines("/v1/topics", selection, signal).then(withMeters),
    laggingGroups(signal),
  ]);
  const groupsOf = (topic) => groups.filter((group) => group.topic === topic.name && group.lag > 0);
  return topics.map((topic) => ({ ...topic, groups: groupsOf(topic) }));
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
  topics: {
    title: "Topics",
    display: (parent) => new Table(parent, "Topics", TOPIC_COLUMNS, byName),
    nameOf: byName,
    get: getTopics,
    none: "No topics or streams. “graven append --stream NAME” creates one.",
  },
  groups: {
    title: "Groups",
    display: (parent) => new Table(parent, "Groups", GROUP_COLUMNS, groupKey),
    get: async ({ prefix }, signal) =>
      (await laggingGroups(signal)).filter((it) => it.topic.startsWith(prefix) || it.name.startsWith(prefix)),
    note: () => lagging.groups.length < LAGGING_MAX
      ? "The largest lag first."
      : `Only the ${LAGGING_MAX} groups with the largest lag are searched. Open a topic to see its own.`,
    none: "No groups. A Kafka consumer or “graven work STREAM --cursor NAME” creates one.",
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
  const groupTable = LISTS.groups.display(byId("top-groups"));
  const topicTable = LISTS.topics.display(byId("top-topics"));
  const refresh = async () => {
    const topics = await getTopics({ count: OVERVIEW_ROWS }, signal);
    groupTable.show(lagging.groups.filter((group) => group.lag > 0).slice(0, 5), "No group lags.");
    topicTable.show(topics, LISTS.topics.none);
  };
  return { section: "overview", everyMs: LIST_EVERY_MS, refresh };
}
