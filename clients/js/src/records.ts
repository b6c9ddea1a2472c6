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

const NEW_FIELDS = new Set(["data", "key", "headers"]);
/** A `StoredRecord`, or a copy of one, can be appended again with all its fields. */
const STORED_FIELDS = new Set([
  ...NEW_FIELDS,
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
/** Holds the UTF-8 of a short text. A new array for each would cost more than all other work. */
const scratch = new Uint8Array(CHUNK_BYTES);
const NOT_ASCII = /[\u0080-\uffff]/;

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
  if (typeof data === "string" && !NOT_ASCII.test(data)) return btoa(data);

  const bytes = typeof data === "string" ? borrowUtf8(data) : data;
  if (bytes.length <= CHUNK_BYTES) return btoa(toBinary(bytes));

  let binary = "";
  for (let at = 0; at < bytes.length; at += CHUNK_BYTES) binary += toBinary(bytes.subarray(at, at + CHUNK_BYTES));
  return btoa(binary);
}

/** The result is valid until the next call. */
function borrowUtf8(text: string): Uint8Array {
  // A code unit takes at most three bytes.
  if (3 * text.length > scratch.length) return encoder.encode(text);
  return scratch.subarray(0, encoder.encodeInto(text, scratch).written);
}

function toBinary(bytes: Uint8Array): string {
  return Reflect.apply(String.fromCharCode, null, bytes) as string;
}

/** @internal The field with a record's key, in the line of an append. */
export const appendKey = (key: Data) => `,"key_base64":"${encode(key)}"`;
/** @internal The same in the line of a transaction. */
export const transactionKey = (key: Data) => `,"record_key":{"base64":"${encode(key)}"}`;

/**
 * @internal Converts records to lines of JSON, each of which also has the fields of `target`. The
 * lines are built from templates, because base64 needs no escapes.
 */
export function encodeRecords(
  records: Records,
  shared: RecordFields,
  keyField: (key: Data) => string,
  target?: object,
): string[] {
  const list = (Array.isArray(records) ? records : [records]) as (Data | NewRecord)[];
  const targetFields = target && JSON.stringify(target).slice(1, -1);
  const start = targetFields ? `{${targetFields},` : "{";
  const keyOr = (key: RecordFields["key"], absent: string) =>
    key === undefined || key === null ? absent : keyField(key);
  const sharedKey = keyOr(shared.key, "");
  const sharedHeaders = shared.headers ? headersField(shared.headers) : "";
  const plainEnd = `"${sharedKey}${sharedHeaders}}`;

  return list.map((item) => {
    if (isData(item)) return `${start}"base64":"${encode(item)}${plainEnd}`;

    const isStored = "rawHeaders" in Object(item);
    checkFields(item, isStored ? STORED_FIELDS : NEW_FIELDS);
    const { data, key, headers } = isStored ? withStoredBytes(item, shared) : item;
    const payload = data === null ? '"null":true' : `"base64":"${encode(data)}"`;
    return `${start}${payload}${keyOr(key, sharedKey)}${headers ? headersField(headers) : sharedHeaders}}`;
  });
}

function checkFields(record: NewRecord, known: Set<string>): void {
  for (const name of Object.keys(record)) {
    if (known.has(name)) continue;

    const advice = name === "partition" ? "; to choose a partition, append to client.topic(name, partition)" : "";
    throw new TypeError(`"${name}" is none of a record's fields data, key, headers${advice}`);
  }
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

function headersField(headers: NonNullable<RecordFields["headers"]>): string {
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const listed = pairs.map((pair) => `[${pair.map(headerPart).join()}]`).join();
  return listed && `,"headers":[${listed}]`;
}

function headerPart(part: Data | null): string {
  return part === null ? "null" : `{"base64":"${encode(part)}"}`;
}

function isData(value: unknown): value is Data {
  if (typeof value === "string") return true;
  // Unlike `instanceof`, the tag also identifies an array of another realm.
  return ArrayBuffer.isView(value) && (value as Uint8Array)[Symbol.toStringTag] === "Uint8Array";
}
