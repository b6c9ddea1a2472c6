// A search among records, by key or text. The browser reads the records and compares them, so a
// search costs the node what any read costs. Each search is bounded, and says how far it has looked.

const SEARCH_RECORDS_MAX = 10_000;
const SEARCH_MATCHES_MAX = 200;
/// The size of the records, as the node reads them, after which a search stops.
const SEARCH_BYTES_MAX = 64 << 20;
/// Only this much of each value, key and header is compared.
const SEARCHED_BYTES = 16 << 10;
const SEARCH_BATCH = 500;

/// A test of records: `by` is `key` for the same key, otherwise for a text anywhere, in any case.
function matcherOf(text, by) {
  if (by === "key") return (record) => record.key === text;
  const lower = text.toLowerCase();
  const textsOf = (record) => {
    const bytes = [record.base64, record.key_base64].filter(Boolean).map((base64) => atob(base64));
    return [record.text, record.key, record.meta, ...(record.headers ?? []).flat(), ...bytes];
  };
  return (record) => textsOf(record).some((it) => typeof it === "string" && it.toLowerCase().includes(lower));
}

/// Reads forward from `from`, or else through the newest records.
class Search {
  matches = [];
  searched = 0;
  bytes = 0;
  /// The number of records that were compared only in part.
  shortened = 0;
  /// The first and the last record that was compared.
  first = null;
  last = null;
  /// Why the search has ended: `end` of the records, or `limit`. Null while it runs.
  ending = null;

  constructor(text, by, from) {
    Object.assign(this, { isMatch: matcherOf(text, by), from: from ?? `-${SEARCH_RECORDS_MAX}` });
  }

  /// Runs until the search ends, also again after an error. Calls `show` after each batch.
  async run(reader, show) {
    while (!this.ending) {
      const batch = Math.min(reader.limitOf(SEARCH_BATCH), SEARCH_RECORDS_MAX - this.searched);
      // One record more than the last batch may compare tells whether any are left.
      const range = { from: this.last ? placeOf(this.last) + 1 : reader.clamped(this.from), count: batch + 1 };
      const parameters = { ...reader.target, ...withSkips(range), preview: SEARCHED_BYTES };
      const lines = await getLines("/v1/log", parameters, reader.signal);
      const records = lines.filter((line) => !line.trimmed);
      let compared = 0;
      for (; compared < Math.min(batch, records.length) && !this.isFull; compared++) this.compare(records[compared]);
      if (compared === records.length) this.ending = "end";
      else if (this.isFull) this.ending = "limit";
      show();
    }
  }

  get isFull() {
    return this.searched >= SEARCH_RECORDS_MAX || this.matches.length >= SEARCH_MATCHES_MAX ||
      this.bytes >= SEARCH_BYTES_MAX;
  }

  compare(record) {
    this.first ??= record;
    this.last = record;
    this.searched++;
    this.bytes += record.size;
    if (record.cut) this.shortened++;
    if (this.isMatch(record)) this.matches.push(record);
  }

  /// Says how many of `total` records were searched. `unit` is the name of their offsets.
  summary(total, unit) {
    const found = `${count(this.matches.length)} ${this.matches.length === 1 ? "match" : "matches"}`;
    if (!this.ending) return `Searching: ${found} in ${counted(this.searched, "record")} so far…`;
    if (!this.last) return "No records to search from there on.";
    const among = this.isWhole(total) ? `all ${counted(this.searched, "record")}` :
      `${count(this.searched)} of ${counted(total, "record")}`;
    const until = this.ending === "end" ? "the end" : `${placeOf(this.last)} (${moment(this.last.timestamp)})`;
    const range = `from ${unit} ${placeOf(this.first)} (${moment(this.first.timestamp)}) to ${until}`;
    const part = ` Only the first ${size(SEARCHED_BYTES)} of ${counted(this.shortened, "large record")} were searched.`;
    return `${found} in ${among}, ${range}.${this.shortened ? part : ""}`;
  }

  isWhole(total) {
    return this.ending === "end" && this.searched >= total;
  }
}
