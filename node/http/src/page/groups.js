// Groups: all cursors of one name in a topic, whether Kafka's clients, workers or readers move them.

/// Longer than for lists, because the node reads its log to find the age of each group's records.
const GROUPS_EVERY_MS = 5000;
/// The most groups that a node returns when asked for those that lag.
const LAGGING_MAX = 256;
/// The threshold of the alert `GravenCursorStalled`.
const STALLED_MS = 600_000;
/// Kafka's clients commit every five seconds, so a healthy group nearly always has some lag.
const KEEPS_UP_MS = 10_000;
/// The newest dead letters are read in at most this many partitions, and this many in each.
const LETTER_STREAMS_MAX = 8;
const LETTERS_MAX = 25;
/// Enough for the error in a dead letter's metadata.
const LETTER_PREVIEW_BYTES = 1024;

const streamLink = (name, range) => withQuery("#stream", { name, ...range });
const groupLink = ({ name, topic }) => withQuery("#group", { name, topic });
const groupKey = ({ name, topic }) => `${topic}\n${name}`;
const KINDS = { kafka: "Kafka", queue: "work queue", cursor: "cursor" };

function progressOf(group) {
  if (group.lag === 0) return { text: "caught up", tone: "good" };
  if (group.stalled_ms > STALLED_MS) return { text: "stalled", tone: "bad" };
  if (group.full) return { text: "full", tone: "bad" };
  if (group.members && group.lag_ms < KEEPS_UP_MS) return { text: "keeps up", tone: "good" };
  return { text: "behind", tone: group.lag_ms > 60_000 ? "warn" : "quiet" };
}

/// The state of the members. A plain cursor has none, and a worker is known only while it works.
function stateOf({ kind, state }) {
  if (kind === "cursor") return { text: "" };
  if (state === "PreparingRebalance") return { text: "Rebalancing", tone: "warn" };
  const text = kind === "kafka" ? state : state === "Empty" ? "Idle" : "Working";
  return { text, tone: state === "Empty" ? "quiet" : "" };
}

const GROUP_COLUMNS = [
  ["", "Group", (group) => ({ text: group.name, href: groupLink(group) })],
  ["name double", "Topic", (group) => ({ text: group.topic, href: streamLink(group.topic) })],
  ["word", "Kind", (group) => ({ text: KINDS[group.kind] ?? group.kind, tone: "quiet" })],
  ["word", "State", stateOf],
  ["", "Members", (group) => (group.members ? count(group.members) : "")],
  ["word state", "Progress", progressOf],
  ["", "Lag, records", (group) => count(group.lag)],
  ["", "Lag, time", (group) => (group.lag ? duration(group.lag_ms) : "")],
  ["", "Dead letters", (group) => (group.failed ? { text: count(group.failed), tone: "warn" } : "")],
];

/// The groups with the largest lag, the largest first, and when they were received.
let lagging = { groups: [], at: -Infinity };

async function laggingGroups(signal) {
  if (performance.now() - lagging.at >= GROUPS_EVERY_MS) {
    lagging = { groups: await getLines("/v1/groups", { lagging: true }, signal), at: performance.now() };
  }
  return lagging.groups;
}

// ---- One group ----

/// Ascending numbers, with runs shortened: `0–3, 7`.
function ranges(numbers) {
  const runs = [];
  for (const number of numbers) {
    if (runs.at(-1)?.[1] === number - 1) runs.at(-1)[1] = number;
    else runs.push([number, number]);
  }
  return runs.map(([first, end]) => (first === end ? `${first}` : `${first}–${end}`)).join(", ");
}

const memberName = (member) => member.instance ?? (member.client_id || member.member);

const MEMBER_COLUMNS = [
  ["", "Member", memberName],
  ["name double", "Host", (member) => member.host.replace(/^\//, "")],
  ["name minor", "Id", (member) => ({ text: member.member, tone: "quiet" })],
  ["word prose", "Partitions", (member) => ranges(member.partitions)],
  ["", "Lag, records", (member) => (member.partitions.length ? count(member.lag) : "")],
];

const recordLink = ({ topic, partition }, from) => streamLink(topic, { partition, from });

const POSITION_COLUMNS = [
  ["labelled", "Partition", (it) => ({ text: String(it.partition), href: recordLink(it) })],
  ["name", "Member", (it) => known(it.member, memberName)],
  ["", "Committed", (it) => it.offset == null
    ? { text: "none", tone: it.lag ? "warn" : "quiet" }
    : { text: String(it.offset), href: it.lag ? recordLink(it, it.offset) : null }],
  ["", "End", (it) => String(it.next_offset)],
  ["", "Last moved", (it) => known(it.still_ms, (ms) => `${duration(ms)} ago`)],
  ["", "Lag, records", (it) => ({ text: count(it.lag), tone: it.lag ? "strong" : "quiet" })],
  ["trend", "", (it) => ({ chart: shareChart(it.share) })],
];

function nextStepOf({ state, until }) {
  const left = until - nodeNow();
  if (state === "held") return `lease ends in ${duration(left)}`;
  return state === "failed" ? "becomes a dead letter" : left > 0 ? `retry in ${duration(left)}` : "next take";
}

const UNFINISHED_COLUMNS = [
  ["labelled", "Offset", (it) => ({ text: String(it.offset), href: recordLink(it, it.offset) })],
  ["", "Partition", (it) => String(it.partition)],
  ["word", "State", (it) => ({ text: it.state, tone: it.state === "held" ? "" : "warn" })],
  ["", "Attempt", (it) => count(it.attempt)],
  ["name double", "Worker", (it) => it.holder],
  ["word double", "Next", nextStepOf],
  ["name whole", "Last error", (it) => it.error],
];

/// The view of one group: its members, its position in each partition, and its troubled records.
class GroupView {
  section = "group";
  everyMs = LIST_EVERY_MS;
  /// The number of dead letters when they were last read.
  failed = 0;

  constructor(name, topic, signal) {
    Object.assign(this, { name, topic, signal });
    const table = (id, label, columns, keyOf) => new Table(byId(id).lastElementChild, label, columns, keyOf);
    this.members = table("members", "Members", MEMBER_COLUMNS, (member) => member.member);
    this.unfinished = table("unfinished", "Unfinished", UNFINISHED_COLUMNS, (it) => `${it.partition} ${it.offset}`);
    setText(byId("group-name"), visible(name));
    setText(byId("group-topic"), visible(topic));
    byId("group-topic").href = streamLink(topic);
    for (const id of ["group-kind", "letter-list"]) byId(id).replaceChildren();
    for (const id of ["state", "members", "progress", "lag", "age", "failed"]) setText(byId(`group-${id}`), "–");
    for (const id of ["members", "positions", "unfinished", "letters"]) byId(id).hidden = true;
  }

  async refresh() {
    const [group] = await getLines(`/v1/groups/${encodeURIComponent(this.name)}`, { topic: this.topic }, this.signal);
    this.showFigures(group);
    this.showPartitions(group);
    const unfinished = group.partitions.flatMap(({ partition, unfinished }) =>
      unfinished.map((record) => ({ ...record, partition, topic: this.topic })));
    this.unfinished.show(unfinished, "All records that were given out are finished.");
    byId("unfinished").hidden = group.kind !== "queue";
    const isPart = unfinished.length < group.unfinished;
    setText(byId("unfinished-note"), isPart ? `the oldest ${unfinished.length} of ${count(group.unfinished)}` : "");
    if (group.failed !== this.failed) await this.showLetters(group);
  }

  showFigures(group) {
    const show = (id, { text, tone }) => {
      setText(byId(`group-${id}`), text || "–");
      setAttribute(byId(`group-${id}`), "class", tone === "quiet" ? "" : tone);
    };
    setText(byId("group-kind"), group.kind === "kafka" ? "Kafka group" : KINDS[group.kind]);
    show("state", stateOf(group));
    show("members", { text: group.kind === "cursor" ? "" : count(group.members) });
    show("progress", progressOf(group));
    show("lag", { text: count(group.lag) });
    show("age", { text: group.lag ? duration(group.lag_ms) : "" });
    show("failed", { text: group.kind === "queue" ? count(group.failed) : "" });
  }

  showPartitions({ partitions, assignments }) {
    const lagOf = (member) => sum(member.partitions, (number) => partitions[number]?.lag ?? 0);
    this.members.show(assignments.map((member) => ({ ...member, lag: lagOf(member) })));
    byId("members").hidden = assignments.length === 0;
    if (this.hasMembers !== assignments.length > 0) {
      this.hasMembers = assignments.length > 0;
      const columns = POSITION_COLUMNS.filter(([, heading]) => heading !== "Member" || this.hasMembers);
      this.positions = new Table(byId("positions").lastElementChild, "Partitions", columns, (it) => it.partition);
    }
    const owners = new Map(assignments.flatMap((member) => member.partitions.map((number) => [number, member])));
    const most = Math.max(1, ...partitions.map((it) => it.lag));
    this.positions.show(partitions.map((it) =>
      ({ ...it, topic: this.topic, member: owners.get(it.partition), share: it.lag / most })));
    byId("positions").hidden = false;
  }

  /// Shows the newest dead letters. All queues of a partition share one stream for them.
  async showLetters(group) {
    const all = group.partitions.filter((it) => it.dead_letters);
    const read = async ({ dead_letters: stream, partition }) => {
      const range = { stream, from: -LETTERS_MAX, count: LETTERS_MAX, preview: LETTER_PREVIEW_BYTES };
      // The stream may be dropped, or beyond the caller's rights.
      const isAbsent = (error) => error.status === 403 || error.status === 404;
      const lines = await getLines("/v1/log", range, this.signal)
        .catch((error) => isAbsent(error) ? [] : Promise.reject(error));
      const source = { stream, partition: group.partitions.length > 1 ? partition : null };
      return lines.map((record) => ({ ...record, ...source })).filter((record) => letterOf(record)?.cursor === this.name);
    };
    const letters = [];
    for (const stream of all.slice(0, LETTER_STREAMS_MAX)) letters.push(...(await read(stream)));
    letters.sort((one, other) => other.timestamp - one.timestamp);
    reconcile(byId("letter-list"), letters, (it) => `${it.stream} ${it.id}`, (it) => createRecord(it.stream, it));
    alignRecords(byId("letter-list"), letters);
    const links = all.map(({ dead_letters: name }) => create("a", { href: streamLink(name) }, visible(name)));
    byId("letter-streams").replaceChildren(create("span", {}, "All are in"), ...links);
    setText(byId("letters-note"), letters.length < group.failed ? `${letters.length} of ${count(group.failed)}` : "");
    byId("letters").hidden = group.failed === 0;
    // A letter is counted shortly after it is stored, so none is missed until the count changes.
    this.failed = group.failed;
  }
}
