/** Records, and their JSON in both directions. */

/** Bytes, or text that is stored as UTF-8. */
export type Data = Uint8Array | string;

export interface RecordFields {
  key?: Data | null;
  headers?: Record<string, Data | null> | Iterable<readonly [Data, Data | null]>;
}

/** A record to append, with its own key and headers. They replace those of the call. */
export interface NewRecord extends RecordFields {
  /** `null` is a tombstone. */
  data: Data | null;
}

export type Records = Data | NewRecord | readonly (Data | NewRecord)[];

/** The fields of a `NewRecord`, and those of a `StoredRecord`, which can be appended again. */
const RECORD_FIELDS = new Set([
  ...["data", "key", "headers"],
  ...["offset", "id", "timestamp", "isNull", "rawKey", "rawHeaders", "partition", "stream", "logOffset"],
]);

type JsonBytes = string | { base64: string };

/** @internal A line of a read or a take. */
export interface RecordLine {
  offset: number;
  id: string;
  timestamp: number;
  text?: string;
  base64?: string;
  key?: string;
  key_base64?: string;
  headers?: [JsonBytes, JsonBytes | null][];
  null?: boolean;
  partition?: number;
  stream?: string;
  log_offset?: number;
}

/** A stored record. `key` and `headers` are decoded as UTF-8; the raw fields have the bytes. */
export class StoredRecord {
  readonly offset: number;
  /** Unlike the offset, the id differs for a record of a stream that was dropped or restored. */
  readonly id: string;
  /** The time of the append, in milliseconds since 1970. */
  readonly timestamp: number;
  readonly data: Uint8Array;
  readonly isNull: boolean;
  readonly rawKey: Uint8Array | null;
  readonly rawHeaders: [Uint8Array, Uint8Array | null][];
  readonly partition: number | null;
  readonly stream: string | null;
  readonly logOffset: number | null;

  /** @internal */
  constructor(line: RecordLine) {
    this.offset = line.offset;
    this.id = line.id;
    this.timestamp = line.timestamp;
    this.data = decode(line.text ?? { base64: line.base64 ?? "" });
    this.isNull = line.null ?? false;
    const key = line.key_base64 === undefined ? line.key : { base64: line.key_base64 };
    this.rawKey = key === undefined ? null : decode(key);
    this.rawHeaders = (line.headers ?? []).map(([name, it]) => [decode(name), it === null ? null : decode(it)]);
    this.partition = line.partition ?? null;
    this.stream = line.stream ?? null;
    this.logOffset = line.log_offset ?? null;
  }

  /** The value of `after` that resumes this read. In a whole topic or a prefix it is not `id`. */
  get position(): string {
    return this.logOffset === null ? this.id : `${this.logOffset}-${this.timestamp}`;
  }

  /** The payload, decoded as UTF-8. */
  get text(): string {
    return toText(this.data);
  }

  get key(): string | null {
    return this.rawKey && toText(this.rawKey);
  }

  get headers(): [string, string | null][] {
    return this.rawHeaders.map(([name, value]) => [toText(name), value && toText(value)]);
  }
}

const encoder = new TextEncoder();
// By default a decoder would drop a byte order mark at the start of a payload.
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
/** Few enough bytes for the arguments of one call. */
const CHUNK_BYTES = 8192;

/** @internal */
export function toText(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** @internal */
export function decode(value: JsonBytes): Uint8Array {
  if (typeof value === "string") return encoder.encode(value);
  const binary = atob(value.base64);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

/** @internal Encodes in base64. */
export function encode(data: Data): string {
  if (!isData(data)) throw new TypeError("data must be a string or a Uint8Array");
  const bytes = typeof data === "string" ? encoder.encode(data) : data;
  let binary = "";
  for (let at = 0; at < bytes.length; at += CHUNK_BYTES) {
    binary += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + CHUNK_BYTES)) as string;
  }
  return btoa(binary);
}

/** @internal Converts records to the lines of `POST /v1/log?format=json`. */
export function encodeRecords(records: Records, shared: RecordFields) {
  const list = (Array.isArray(records) ? records : [records]) as (Data | NewRecord)[];
  const sharedHeaders = encodeHeaders(shared.headers ?? []);
  return list.map((item) => {
    const given: NewRecord = isData(item) ? { data: item } : item;
    const unknown = Object.keys(given).find((name) => !RECORD_FIELDS.has(name));
    if (unknown !== undefined) throw new TypeError(`"${unknown}" is none of a record's fields data, key, headers`);

    const record = withStoredBytes(given, shared);
    const key = record.key ?? shared.key ?? null;
    const headers = record.headers ? encodeHeaders(record.headers) : sharedHeaders;
    return {
      base64: record.data === null ? undefined : encode(record.data),
      null: record.data === null || undefined,
      key_base64: key === null ? undefined : encode(key),
      headers: headers.length ? headers : undefined,
    };
  });
}

/**
 * Restores the exact content of a `StoredRecord`, or of a copy such as `{ ...record, key }`. Its
 * `key` and `headers` are lossy getters, which a copy lacks, and a tombstone's `data` is empty.
 */
function withStoredBytes(record: NewRecord, shared: RecordFields): NewRecord {
  const { isNull, rawKey, rawHeaders } = record as Partial<StoredRecord>;
  const isReplaced = (name: keyof RecordFields) =>
    name in record ? Object.hasOwn(record, name) : shared[name] !== undefined;

  return {
    data: isNull && record.data?.length === 0 ? null : record.data,
    key: rawKey && !isReplaced("key") ? rawKey : record.key,
    headers: rawHeaders && !isReplaced("headers") ? rawHeaders : record.headers,
  };
}

function encodeHeaders(headers: NonNullable<RecordFields["headers"]>) {
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  return pairs.map((pair) => pair.map((part) => (part === null ? null : { base64: encode(part) })));
}

function isData(value: unknown): value is Data {
  // Unlike `instanceof`, the tag also identifies an array of another realm.
  return typeof value === "string" || Object.prototype.toString.call(value) === "[object Uint8Array]";
}
