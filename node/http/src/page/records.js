// The records of a topic, of one partition, or of the whole log.
//
// The live view polls for the newest records instead of following an event stream. So a browser
// receives at most RECORDS_MAX previews a second, whatever the rate of appends. The records on
// display are consecutive, unless they are the matches of a search.

const RECORDS_MAX = 200;
const RECORDS_EVERY_MS = 1000;
/// A node reads whole records to shorten them. Fewer records are requested if, at their average
/// size, one request would read more than this.
const READ_BYTES_MAX = 256 << 20;
/// After a read that took longer, fewer records are requested: the average size was misleading.
const SLOW_READ_MS = 3000;
const SOURCE_GROUPS_MAX = 10;
/// The most requests for one page of a topic's earlier records.
const PROBES_MAX = 24;

/// Converts the text of the jump field into a value of the parameter `from`; null if it is invalid.
/// A time without a zone is local, and one without a date is the most recent such time.
function startOf(typed) {
  const text = typed.trim().replace(/^@/, "");
  if (/^(\d{1,3}(,\d{3})+|-?\d+|start)$/.test(text)) return text.replaceAll(",", "");
  const ago = /^-?(\d+)\s*([smhd])$/.exec(text);
  const isTimeOfDay = /^\d\d?:\d\d(:\d\d(\.\d+)?)?$/.test(text);
  let date = new Date(NaN);
  if (ago) date = new Date(nodeNow() - ago[1] * { s: 1000, m: 60_000, h: 3_600_000, d: DAY_MS }[ago[2]]);
  else if (isTimeOfDay) date = new Date(`${day(new Date())}T${text.replace(/^\d:/, "0$&")}`);
  else if (/^\d{4}-\d\d-\d\d/.test(text)) date = new Date(text.length > 10 ? text.replace(" ", "T") : `${text}T00:00`);
  if (isTimeOfDay && date > new Date()) date.setDate(date.getDate() - 1);
  return Number.isNaN(date.getTime()) ? null : `@${date.toISOString()}`;
}

const partitionName = (topic, partition) => (partition ? `${topic}/${partition}` : topic);
/// A record's position for `from` and `until`. Those of a whole topic count in the log's offsets.
const placeOf = (record) => record.log_offset ?? record.offset;

/// Lets a jump to a time show the records that remain from then on.
const withSkips = (range) => (String(range.from).startsWith("@") ? { ...range, skip_trimmed: true } : range);

/// Describes a topic, or only its partition `number`, or the whole log if `name` is null.
async function describe(name, number, signal) {
  if (name == null) return describeLog(signal);
  const [topic] = await getLines(`/v1/streams/${encodeURIComponent(name)}`, {}, signal);
  const shown = number == null ? topic.partitions : topic.partitions.filter((it) => String(it.partition) === number);
  if (!shown.length) throw Object.assign(new Error(`the topic has no partition ${number}`), { status: 404 });
  const total = (field) => sum(shown, (partition) => partition[field]);
  const sums = { appended: total("next_offset"), bytes: total("bytes"), kept_bytes: total("kept_bytes") };
  const isTopic = shown.length > 1;
  const records = sums.appended - total("first_offset");
  // A stream that gets partitions counts in other offsets from then on.
  const id = `${topic.id} ${isTopic ? "all" : shown[0].partition}`;
  return withMeters([{ ...topic, ...shown[0], ...sums, id, isTopic, records }])[0];
}

async function describeLog(signal) {
  const [status] = await getLines("/v1/status", {}, signal);
  const leader = leaderOf(status);
  if (status.caller.scope) throw Object.assign(new Error("this caller may read only its streams"), { status: 403 });
  if (!leader) throw new Error("there is no leader");
  const { first_offset, next_offset, bytes } = leader;
  const records = next_offset - first_offset;
  const id = status.cluster_id;
  return { id, first_offset, next_offset, records, bytes, meter: logMeter, groups: [], partitions: [] };
}

// ---- One record ----

/// The cursor and the error of a dead letter; null for other records. Its metadata is JSON, of which
/// a preview has only the beginning.
function letterOf({ stream, meta }) {
  if (!stream?.endsWith("/failed") || typeof meta !== "string") return null;
  const field = (name) => {
    const escaped = meta.split(`"${name}":"`, 2)[1]?.match(/^([^"\\\0-\x1f]|\\["\\/bfnrt]|\\u[0-9a-f]{4})*/)[0];
    return escaped == null ? null : JSON.parse(`"${escaped}"`);
  };
  return field("cursor") == null ? null : { cursor: field("cursor"), error: field("error") ?? "" };
}

/// A key, or a header's name or value: text, `{base64}` or null.
function createBytes(tag, style, value) {
  const text = typeof value === "string" ? visible(value) : known(value, ({ base64 }) => hexOf(atob(base64)));
  const isText = typeof value === "string" && value !== "";
  return create(tag, { class: `${style} ${isText ? "" : "quiet"}`.trim() }, text || (value == null ? "null" : "empty"));
}

const keyOf = (record) => record.key ?? (record.key_base64 == null ? null : { base64: record.key_base64 });

/// A row for a record of `stream`, or of the log if that is null.
function createRecord(stream, record) {
  const { partition, headers } = record;
  const letter = letterOf({ stream, ...record });
  const mark = (style, text) => create("span", { class: style }, text);
  const cells = [
    partition != null && create("span", { class: "partition", title: "Partition" }, String(partition)),
    mark("offset", String(record.offset)),
    mark("quiet", moment(record.timestamp)),
    stream == null && mark("stream quiet", visible(record.stream ?? "")),
    keyOf(record) == null ? mark("record-key absent", "") : createBytes("span", "record-key", keyOf(record)),
    record.null ? create("span", { class: "content" }, mark("badge", "tombstone")) : lineOf(record),
    letter && mark("error", visible(letter.error)),
    headers && mark("header-count quiet", counted(headers.length, "header")),
    mark("size quiet", size(record.size)),
  ];
  return createEntry(cells.filter(Boolean), async () => {
    const source = partition === 0 ? { topic: stream, partition } : { stream };
    const range = { ...source, from: record.offset, count: 1, strict: false };
    const [found] = record.cut ? await getLines("/v1/log", { ...range, preview: OPENED_BYTES }) : [record];
    if (found?.id !== record.id) throw new Error("the record no longer exists");
    const link = create("a", { href: withQuery("/v1/log", range), download: `${found.id}.json` }, "Download as JSON");
    const place = record.log_offset == null ? [] : [`Partition ${partition}`, `Log offset ${record.log_offset}`];
    const facts = [`Id ${found.id}`, ...place, new Date(found.timestamp).toISOString()];
    if (found.cut && found.bytes <= OPENED_BYTES) facts.unshift("Key, headers and metadata are shortened");
    return [...partsOf(found), captionOf(facts, found, link)];
  });
}

/// Gives the rows of these records columns of equal width.
function alignRecords(list, records) {
  const keys = records.map(keyOf).filter((key) => key != null);
  const width = (least, texts) => `${Math.max(least, ...texts.map((text) => String(text).length))}ch`;
  list.classList.toggle("keyed", keys.length > 0);
  list.style.setProperty("--offset", width(4, records.map((record) => record.offset)));
  list.style.setProperty("--partition", width(1, records.map((record) => `p${record.partition ?? ""}`)));
  list.style.setProperty("--key", width(8, keys.map((key) => key.base64?.repeat(2) ?? key)));
}

/// The key, the headers, the value and the metadata of an opened record.
function partsOf(record) {
  const { headers, meta } = record;
  const key = keyOf(record);
  const part = (label, content) => create("div", { class: "part" }, create("h3", {}, label), content);
  const pairs = (headers ?? []).flatMap(([name, value]) => [createBytes("dt", "", name), createBytes("dd", "", value)]);
  // Key and headers are stored in the metadata, so its bytes would only repeat them.
  const isDecoded = record.kafka || (meta?.base64 && (key != null || headers || record.null));
  return [
    key != null && part("Key", createBytes("pre", "", key)),
    headers && part("Headers", create("dl", { class: "headers" }, ...pairs)),
    part("Value", record.null ? create("pre", { class: "quiet" }, "null: a tombstone") : blockOf(record)),
    meta && !isDecoded && part("Metadata", blockOf(meta.base64 ? meta : { text: meta })),
  ].filter(Boolean);
}

// ---- The view ----

/// The view of a topic or stream, or of the whole log if `name` is null. It shows the newest records,
/// the newest first, and follows. With `from` or `until` it shows one page, the oldest first, and with
/// `find` the matches of a search.
class Reader {
  section = "reader";
  everyMs = RECORDS_EVERY_MS;
  /// The records on display, in ascending order.
  records = [];
  /// The result of the last `describe`.
  source = null;
  /// The number of appended records when records were last requested; null before the first request.
  next = null;
  /// The number of records that arrived while following and were never on display.
  skipped = 0;
  /// The share of the usual number of records in one request, as adapted to the duration of earlier ones.
  window = 1;

  constructor(name, parameters, signal) {
    Object.assign(this, { name, signal });
    for (const field of ["partition", "from", "until", "find", "by"]) this[field] = parameters.get(field) || null;
    this.isPage = this.from != null || this.until != null || this.find != null;
    this.isFollowing = !this.isPage;
    const columns = GROUP_COLUMNS.filter(([, heading]) => heading !== "Topic");
    this.groupTable = new Table(byId("source-groups"), "Groups", columns, groupKey);
    this.groupTable.show([]);
    setText(byId("source"), name == null ? "Log" : visible(name));
    setText(byId("source-first-label"), "First offset");
    setText(byId("source-keep-label"), name == null ? "Next offset" : "Retention");
    for (const id of ["rate", "records", "size", "first", "keep"]) setText(byId(`source-${id}`), "–");
    for (const id of ["traits", "source-chart", "partitions", "more-groups", "records"]) byId(id).replaceChildren();
    if (this.isFollowing) byId("target").value = "";
    byId("find").value = this.find ?? "";
    byId("by").value = this.by === "key" ? "key" : "";
    const on = (id, event, listener) => byId(id).addEventListener(event, listener, { signal });
    on("follow", "click", () => this.toggle());
    // An opened record would otherwise be pushed out of the list.
    on("records", "click", () => this.isFollowing && this.toggle());
    on("jump", "submit", () => this.jump());
    on("search", "submit", () => this.startSearch());
    on("target", "input", () => byId("target").setCustomValidity(""));
    this.showControls();
  }

  link(range) {
    return withQuery(this.name == null ? "#log" : "#stream", { name: this.name, partition: this.partition, ...range });
  }

  toggle() {
    if (this.isPage) return void (location.hash = this.link());
    this.isFollowing = !this.isFollowing;
    this.showControls();
  }

  jump() {
    const field = byId("target");
    const from = startOf(field.value);
    if (from) return void (location.hash = this.link({ from, find: this.find, by: this.by }));
    field.setCustomValidity("Enter an offset, start, or a time such as 14:30, 2026-01-31 14:30 or -5m.");
    field.reportValidity();
  }

  startSearch() {
    const find = byId("find").value;
    const link = this.link(find ? { find, by: byId("by").value } : {});
    if (location.hash === link) navigate();
    else location.hash = link;
  }

  async refresh() {
    const source = await describe(this.name, this.partition, this.signal);
    // The stream was dropped and created again, or the cluster was restored from a backup.
    if (source.id !== this.source?.id) {
      const search = this.find == null ? null : new Search(this.find, this.by, this.from);
      Object.assign(this, { records: [], next: null, skipped: 0, search });
    }
    this.source = source;
    this.showSource();
    try {
      if (this.search) await this.search.run(this, () => this.showRecords(this.search.matches));
      else if (this.isFollowing) await (source.isTopic ? this.readNewestOfTopic() : this.readNewest());
      else if (this.isPage && (this.next == null || (this.from != null && !this.records.length))) await this.readPage();
    } catch (error) {
      // Records were trimmed since `describe`. The next refresh starts at the new first offset.
      if (error.status !== 410 || (source.isTopic && this.isPage) || this.search) throw error;
    }
    this.showRecords(this.records);
  }

  /// The parameters of `/v1/log` that name the records of this view. The page builds no table of
  /// keys, so removed tombstones do not matter to it.
  get target() {
    const { isTopic, partition, partitions } = this.source;
    if (partitions.length <= 1) return { stream: this.name, strict: false };
    return { topic: this.name, partition: isTopic ? null : partition, strict: false };
  }

  streamOf({ partition }) {
    return this.name == null ? null : partitionName(this.name, partition ?? this.source.partition);
  }

  /// The number of records in one request: `most`, unless they are large or reads are slow.
  limitOf(most) {
    // A stream's `bytes` include its trimmed records, those of the log do not.
    const averageBytes = this.source.bytes / (this.source.appended ?? this.source.records) || 1;
    return Math.max(1, Math.floor(Math.min(most * this.window, READ_BYTES_MAX / averageBytes)));
  }

  get limit() {
    return this.limitOf(RECORDS_MAX);
  }

  /// Moves an offset into the records that there are. A topic's offsets are unknown here.
  clamped(from) {
    const { isTopic, first_offset, next_offset } = this.source;
    return /^\d+$/.test(from) && !isTopic ? Math.min(Math.max(Number(from), first_offset), next_offset) : from;
  }

  async read(range) {
    const parameters = { ...this.target, count: this.limit, preview: PREVIEW_BYTES, ...withSkips(range) };
    const begun = performance.now();
    const lines = await getLines("/v1/log", parameters, this.signal).finally(() => {
      const isSlow = performance.now() - begun > SLOW_READ_MS;
      this.window = isSlow ? parameters.count / 8 / RECORDS_MAX : Math.min(1, 2 * this.window);
    });
    return lines.filter((line) => !line.trimmed);
  }

  async readNewest() {
    const { first_offset, next_offset } = this.source;
    const from = Math.max(first_offset, next_offset - this.limit, this.next ?? 0);
    // The newest offsets of the log may be gaps, which only the node can count back over.
    const start = this.name == null && this.next == null ? -this.limit : from;
    const added = from < next_offset ? await this.read({ from: start, until: next_offset }) : [];
    // The user paused during the request.
    if (!this.isFollowing) return;
    const gap = (added[0]?.offset ?? from) - (this.next ?? Infinity);
    if (gap > 0) this.skipped += gap;
    const kept = gap > 0 ? [] : this.records.filter((record) => record.offset >= first_offset);
    this.records = [...kept, ...added].slice(-RECORDS_MAX);
    this.next = Math.max(from, next_offset);
  }

  async readNewestOfTopic() {
    const { appended, records } = this.source;
    if (appended === this.next && records === this.recordsThen) return;
    const newest = await this.read({ from: -this.limit });
    if (this.isFollowing) Object.assign(this, { records: newest, next: appended, recordsThen: records });
  }

  async readPage() {
    const { isTopic, appended, next_offset } = this.source;
    const [from, limit] = [this.clamped(this.from), this.limit];
    if (from == null) this.records = await this.readBefore(Number(this.until), limit);
    else this.records = !isTopic && from === next_offset ? [] : await this.read({ from, until: this.until });
    this.isFull = this.records.length >= limit;
    this.next = appended ?? next_offset;
  }

  /// Reads the last records before `until`. Other records lie between those of a topic, so the range
  /// that holds them is found by trial: it shrinks if it has too many records, or trimmed ones.
  async readBefore(until, limit) {
    let [found, span] = [[], limit];
    for (let probes = 0; probes < PROBES_MAX && until > 0 && found.length < limit; probes++) {
      const from = Math.max(0, until - span);
      const read = await this.read({ from, until, count: limit + 1 })
        .catch((error) => (error.status === 410 ? null : Promise.reject(error)));
      if (read && read.length <= limit) [found, until, span] = [[...read, ...found], from, 4 * span];
      else if (span > 1) span = Math.ceil(span / 8);
      else break;
    }
    return found.slice(-limit);
  }

  showSource() {
    const { source, name } = this;
    const traits = name == null ? ["all records in one order"] : [source.type, ...traitsOf(source)];
    const part = this.partition != null && `partition ${source.partition}`;
    setText(byId("traits"), [part, ...traits].filter(Boolean).join(", "));
    setText(byId("source-rate"), known(source.meter.rate, rateText) || "–");
    setText(byId("source-records-label"), name == null ? "Log offsets" : "Records");
    setText(byId("source-records"), count(source.records));
    setText(byId("source-size"), name == null ? size(source.bytes) : kept(source.kept_bytes, size));
    setText(byId("source-first-label"), source.isTopic ? "Partitions" : "First offset");
    setText(byId("source-first"), String(source.isTopic ? source.partitions.length : source.first_offset));
    setText(byId("source-keep"), name == null ? String(source.next_offset) : retentionOf(source));
    byId("target").placeholder = source.isTopic ? "14:30, -5m or start" : "Offset, 14:30 or -5m";
    source.meter.draw(byId("source-chart"));
    this.showPartitions(source.partitions.length > 1 ? source.partitions : []);
    const groups = source.groups.sort((one, other) => other.lag - one.lag);
    this.groupTable.show(groups.slice(0, SOURCE_GROUPS_MAX));
    const among = source.more_groups ? `the first ${groups.length} by name` : count(groups.length);
    const note = `The ${SOURCE_GROUPS_MAX} groups with the largest lag, of ${among}.`;
    setText(byId("more-groups"), groups.length > SOURCE_GROUPS_MAX ? note : "");
  }

  /// Shows the size of each partition, as a link to its records.
  showPartitions(partitions) {
    const recordsOf = (it) => it.next_offset - it.first_offset;
    const most = Math.max(1, ...partitions.map(recordsOf));
    const all = { partition: null, first_offset: 0, next_offset: sum(partitions, recordsOf) };
    const items = partitions.length ? [all, ...partitions] : [];
    const createLink = ({ partition }) => create("a", {
      href: this.link({ partition, find: this.find, by: this.by }),
      "aria-current": known(partition) === (this.partition ?? "") && "page",
    }, create("small", {}, partition == null ? "All partitions" : `Partition ${partition}`), create("span"));
    reconcile(byId("partitions"), items, (it) => it.partition, createLink).forEach((link, at) => {
      setText(link.children[1], count(recordsOf(items[at])));
      if (at === 0) return;
      setAttribute(link, "title", `Offsets ${items[at].first_offset}..${items[at].next_offset}`);
      shareChart(recordsOf(items[at]) / most).draw(link);
    });
  }

  showRecords(records) {
    this.records = records;
    const ordered = this.isPage ? records : [...records].reverse();
    const createRow = (record) => createRecord(this.streamOf(record), record);
    reconcile(byId("records"), ordered, (record) => `${record.partition} ${record.id}`, createRow);
    alignRecords(byId("records"), records);
    this.showControls();
  }

  showControls() {
    setText(byId("follow"), this.isFollowing ? "Pause" : "Follow");
    byId("follow").className = this.isFollowing ? "live" : "";
    const loading = { summary: "Loading…" };
    const { earlier, later, summary } = this.search ? this.pagesOfSearch()
      : this.next == null ? loading : this.source.isTopic ? this.pagesOfTopic() : this.pagesOfStream();
    setText(byId("earlier"), this.find == null ? "Earlier" : "From start");
    setText(byId("later"), this.find == null ? "Later" : "Search on");
    setAttribute(byId("earlier"), "href", earlier && this.link(earlier));
    setAttribute(byId("later"), "href", later && this.link(later));
    setText(byId("shown"), summary);
  }

  pagesOfSearch() {
    const { search, find, by, source } = this;
    // Records that arrive after a search do not make it a partial one.
    const total = search.ending ? (search.total ??= source.records) : source.records;
    return {
      earlier: search.ending && !search.isWhole(total) && this.from !== "start" && { find, by, from: "start" },
      later: search.ending === "limit" && { find, by, from: placeOf(search.last) + 1 },
      summary: search.summary(total, source.isTopic ? "log offset" : "offset"),
    };
  }

  pagesOfTopic() {
    const { records, source } = this;
    const shown = `${counted(records.length, "record")} of all partitions`;
    const hasEarlier = records.length > 0 && records.length < source.records && this.from !== "start";
    const earlier = hasEarlier && { until: placeOf(records[0]) };
    if (this.isPage) {
      const end = records.length ? placeOf(records.at(-1)) + 1 : this.until;
      const none = this.from == null ? "No earlier records were found." : "No records from there on.";
      const summary = records.length ? `${shown} from log offset ${placeOf(records[0])}, the oldest first.` : none;
      return { earlier, later: (this.isFull || this.until != null) && { from: end }, summary };
    }
    const [state, arrived] = [this.isFollowing ? "Live" : "Paused", this.isFollowing ? 0 : source.appended - this.next];
    if (!records.length) return { summary: `${state}: no records.` };
    const leftOut = source.records - records.length - arrived;
    const older = leftOut > 0 ? ` ${counted(leftOut, "earlier record")} left out.` : "";
    const newer = arrived > 0 ? ` ${count(arrived)} arrived since.` : "";
    const summary = `${state}: ${shown}, the newest first.${older}${newer}`;
    return { earlier, later: arrived > 0 && { from: placeOf(records.at(-1)) + 1 }, summary };
  }

  pagesOfStream() {
    const { first_offset, next_offset } = this.source;
    const start = this.records[0]?.offset ?? next_offset;
    const end = this.records.length ? this.records.at(-1).offset + 1 : next_offset;
    return {
      earlier: start > first_offset && { from: Math.max(first_offset, start - this.limit), until: start },
      later: !this.isFollowing && end < next_offset && { from: end },
      summary: this.summary(start, end),
    };
  }

  /// Says which records are on display, from offset `start` to before `end`, and which are not.
  summary(start, end) {
    const { first_offset, next_offset } = this.source;
    const shown = counted(this.records.length, "record");
    if (this.isPage) {
      const trimmed = /^\d+$/.test(this.from) && this.from < first_offset ? `Offset ${this.from} was trimmed. ` : "";
      if (start === end) return `${trimmed}No records from there on. The next one gets offset ${next_offset}.`;
      return `${trimmed}${shown} from offset ${start}, the oldest first.`;
    }
    const state = this.isFollowing ? "Live" : "Paused";
    const newer = end < next_offset && !this.isFollowing ? ` ${count(next_offset - end)} arrived since.` : "";
    if (start === end) return `${state}: no records.`;
    const skipped = this.skipped ? `, ${count(this.skipped)} of them skipped to keep up` : "";
    const leftOut = start - first_offset;
    const earlier = leftOut > 0 ? ` ${counted(leftOut, "earlier record")} left out${skipped}.` : "";
    return `${state}: ${shown}, the newest first.${earlier}${newer}`;
  }
}
