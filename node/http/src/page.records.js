// The records of a stream or of the whole log.
//
// The live view polls for the newest records instead of following an event stream. So a browser
// receives at most RECORDS_MAX previews a second, whatever the rate of appends. The records on
// display always have consecutive offsets.

const RECORDS_MAX = 200;
const RECORDS_EVERY_MS = 1000;
/// A node reads whole records to shorten them. Fewer records are requested if, at their average
/// size, one request would read more than this.
const READ_BYTES_MAX = 256 << 20;
/// After a read that took longer, fewer records are requested: the average size was misleading.
const SLOW_READ_MS = 3000;
const SOURCE_CURSORS_MAX = 10;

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

/// Describes a stream, or the whole log if `name` is null, with the fields of `/v1/streams/NAME`.
async function describe(name, signal) {
  if (name != null) return withMeters(await getLines(`/v1/streams/${encodeURIComponent(name)}`, {}, signal))[0];
  const [status] = await getLines("/v1/status", {}, signal);
  const leader = leaderOf(status);
  if (status.caller.scope) throw Object.assign(new Error("this caller may read only its streams"), { status: 403 });
  if (!leader) throw new Error("there is no leader");
  const { first_offset, next_offset, bytes } = leader;
  return { id: status.cluster_id, first_offset, next_offset, bytes, meter: logMeter, cursors: [] };
}

function createRecord(stream, record) {
  const cells = [
    create("span", { class: "offset" }, String(record.offset)),
    create("span", { class: "quiet" }, moment(record.timestamp)),
    ...(stream == null ? [create("span", { class: "stream quiet" }, visible(record.stream ?? ""))] : []),
    lineOf(record),
    create("span", { class: "size quiet" }, size(record.size)),
  ];
  return createEntry(cells, async () => {
    const range = { stream, from: record.offset, count: 1 };
    const [found] = record.cut ? await getLines("/v1/log", { ...range, preview: OPENED_BYTES }) : [record];
    if (found?.id !== record.id) throw new Error("the record no longer exists");
    const { id, timestamp, meta } = found;
    const metadata = meta ? [create("p", {}, "Metadata"), blockOf(meta.base64 ? meta : { text: meta })] : [];
    const link = create("a", { href: withQuery("/v1/log", range), download: `${id}.json` }, "Download as JSON");
    return [blockOf(found), ...metadata, captionOf([`Id ${id}`, new Date(timestamp).toISOString()], found, link)];
  });
}

/// The view of a stream, or of the whole log if `name` is null. Without `from` it shows the newest
/// records, the newest first, and follows. With `from` it shows one page, the oldest first.
class Reader {
  section = "reader";
  everyMs = RECORDS_EVERY_MS;
  /// The records on display, in ascending order.
  records = [];
  /// The result of the last `describe`.
  source = null;
  /// The offset up to which records were requested; null before the first request.
  next = null;
  /// The number of records that arrived while following and were never on display.
  skipped = 0;
  /// The most records in one request, as adapted to the duration of earlier ones.
  window = RECORDS_MAX;

  constructor(name, parameters, signal) {
    Object.assign(this, { name, signal, from: parameters.get("from"), until: parameters.get("until") });
    this.isFollowing = this.from == null;
    const columns = CURSOR_COLUMNS.filter(([, heading]) => heading !== "Stream");
    this.cursorTable = new Table(byId("source-cursors"), "Cursors", columns, cursorKey);
    this.cursorTable.show([]);
    setText(byId("source"), name == null ? "Log" : visible(name));
    setText(byId("source-keep-label"), name == null ? "Next offset" : "Retention");
    for (const id of ["rate", "records", "size", "first", "keep"]) setText(byId(`source-${id}`), "–");
    for (const id of ["traits", "source-chart", "more-cursors", "records"]) byId(id).replaceChildren();
    if (this.isFollowing) byId("target").value = "";
    const on = (id, event, listener) => byId(id).addEventListener(event, listener, { signal });
    on("follow", "click", () => this.toggle());
    // An opened record would otherwise be pushed out of the list.
    on("records", "click", () => this.isFollowing && this.toggle());
    on("jump", "submit", () => this.jump());
    on("target", "input", () => byId("target").setCustomValidity(""));
    this.showControls();
  }

  link(range) {
    return withQuery(this.name == null ? "#log" : "#stream", { name: this.name, ...range });
  }

  toggle() {
    if (this.from != null) return void (location.hash = this.link());
    this.isFollowing = !this.isFollowing;
    this.showControls();
  }

  jump() {
    const field = byId("target");
    const from = startOf(field.value);
    if (from) return void (location.hash = this.link({ from }));
    field.setCustomValidity("Enter an offset, start, or a time such as 14:30, 2026-01-31 14:30 or -5m.");
    field.reportValidity();
  }

  async refresh() {
    const source = await describe(this.name, this.signal);
    // The stream was dropped and created again, or the cluster was restored from a backup.
    if (source.id !== this.source?.id) Object.assign(this, { records: [], next: null, skipped: 0 });
    this.source = source;
    this.showSource();
    try {
      if (this.isFollowing) await this.readNewest();
      else if (this.from != null && (this.next == null || !this.records.length)) await this.readPage();
    } catch (error) {
      // Records were trimmed since `describe`. The next refresh starts at the new first offset.
      if (error.status !== 410) throw error;
    }
    const ordered = this.from == null ? [...this.records].reverse() : this.records;
    reconcile(byId("records"), ordered, (record) => record.id, (record) => createRecord(this.name, record));
    this.showControls();
  }

  /// The number of records in one request.
  get limit() {
    const { first_offset, next_offset, bytes } = this.source;
    // A stream's `bytes` include its trimmed records, those of the log do not.
    const averageBytes = bytes / (this.name == null ? next_offset - first_offset : next_offset) || 1;
    return Math.max(1, Math.min(this.window, Math.floor(READ_BYTES_MAX / averageBytes)));
  }

  async read(range) {
    const parameters = { stream: this.name, ...range, count: this.limit, preview: PREVIEW_BYTES };
    const begun = performance.now();
    const lines = await getLines("/v1/log", parameters, this.signal).finally(() => {
      const isSlow = performance.now() - begun > SLOW_READ_MS;
      this.window = isSlow ? Math.ceil(parameters.count / 8) : Math.min(RECORDS_MAX, 2 * this.window);
    });
    return lines.slice(lines.findLastIndex((line) => line.trimmed) + 1);
  }

  async readNewest() {
    const { first_offset, next_offset } = this.source;
    const from = Math.max(first_offset, next_offset - this.limit, this.next ?? 0);
    const added = from < next_offset ? await this.read({ from, until: next_offset }) : [];
    // The user paused during the request.
    if (!this.isFollowing) return;
    const gap = (added[0]?.offset ?? from) - (this.next ?? Infinity);
    if (gap > 0) this.skipped += gap;
    const kept = gap > 0 ? [] : this.records.filter((record) => record.offset >= first_offset);
    this.records = [...kept, ...added].slice(-RECORDS_MAX);
    this.next = Math.max(from, next_offset);
  }

  async readPage() {
    const { first_offset, next_offset } = this.source;
    const isOffset = /^\d+$/.test(this.from);
    const from = isOffset ? Math.max(Number(this.from), first_offset) : this.from;
    this.records = isOffset && from >= next_offset ? [] : await this.read({ from, until: this.until });
    this.next = next_offset;
  }

  showSource() {
    const { source, name } = this;
    const traits = name == null ? ["all records in one order"] : [source.type, ...traitsOf(source)];
    setText(byId("traits"), traits.filter(Boolean).join(", "));
    setText(byId("source-rate"), known(source.meter.rate, rateText) || "–");
    setText(byId("source-records"), count(source.next_offset - source.first_offset));
    setText(byId("source-size"), name == null ? size(source.bytes) : sizeOf(source));
    setText(byId("source-first"), String(source.first_offset));
    setText(byId("source-keep"), name == null ? String(source.next_offset) : retentionOf(source));
    source.meter.draw(byId("source-chart"));
    const cursors = source.cursors.sort((one, other) => other.lag - one.lag);
    this.cursorTable.show(cursors.slice(0, SOURCE_CURSORS_MAX));
    const among = source.more_cursors ? `the first ${cursors.length} by name` : count(cursors.length);
    const note = `The ${SOURCE_CURSORS_MAX} cursors with the largest lag, of ${among}.`;
    setText(byId("more-cursors"), cursors.length > SOURCE_CURSORS_MAX ? note : "");
  }

  showControls() {
    setText(byId("follow"), this.isFollowing ? "Pause" : "Follow");
    byId("follow").className = this.isFollowing ? "live" : "";
    const { first_offset, next_offset } = this.source ?? {};
    const start = this.records[0]?.offset ?? next_offset;
    const end = this.records.length ? this.records.at(-1).offset + 1 : next_offset;
    const earlier = start > first_offset && { from: Math.max(first_offset, start - this.limit), until: start };
    setAttribute(byId("earlier"), "href", earlier && this.link(earlier));
    setAttribute(byId("later"), "href", !this.isFollowing && end < next_offset && this.link({ from: end }));
    setText(byId("shown"), this.next == null ? "Loading…" : this.summary(start, end));
  }

  /// Says which records are on display, from offset `start` to before `end`, and which are not.
  summary(start, end) {
    const { first_offset, next_offset } = this.source;
    const shown = counted(this.records.length, "record");
    if (this.from != null) {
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
