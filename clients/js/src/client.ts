import type { Abortable } from "./aborts.js";
import { StoringReader } from "./consumers.js";
import { Cursor } from "./cursors.js";
import { GravenError, malformed } from "./errors.js";
import { type Fetch, type ResponseHeaders, sendWithFetch } from "./exchanges.js";
import { feed, mayHideCut } from "./feeds.js";
import { Held, type LockOptions } from "./locks.js";
import { ManualReader } from "./manual.js";
import { sendWithNode } from "./node.js";
import { appendKey, type Data, decode, encodeRecords, type RecordFields, type RecordLine } from "./records.js";
import { type Records, StoredRecord, toText } from "./records.js";
import { checkLastLine, checkOptions, delayText, Nodes, position, type Query, segment } from "./requests.js";
import { type Committed, type Schedule, Transaction } from "./transactions.js";
import { Task, type WorkOptions } from "./work.js";
import { type Ack, type WriteOptions, Writer } from "./writer.js";

export interface ClientOptions {
  token?: string;
  /** The cluster's ca.crt, as a path or its content. Only in Node.js. */
  ca?: string | Uint8Array;
  /** How long a request is retried at one node after the other; 30 seconds by default. */
  timeout?: number;
  /** Sends all requests with this function, for example to present a client certificate. */
  fetch?: Fetch;
}

/** A key with its value. In a watch, a deleted key has `deleted` and an empty value. */
export interface Entry {
  key: string;
  value: Uint8Array;
  /** The value, decoded as UTF-8. */
  text: string;
  revision: number;
  deleted: boolean;
}

/** The keys with a prefix. A watch after `revision` misses no later change. */
export interface Listing {
  entries: Entry[];
  revision: number;
}

interface KeyLine {
  key: string;
  revision: number;
  value?: string;
  base64?: string;
  deleted?: boolean;
}

interface KeyOptions extends Abortable {
  ifRevision?: number;
}

type Block<T> = (held: Held) => T | Promise<T>;
type Handler<Input> = (input: Input) => unknown;

const NO_COMMIT =
  'a read with `cursor` must say when a record is done: use `consume(cursor, handler)`, or add `commit: "manual"` ' +
  'and call `commit(record)`, or add `commit: "next"` if the loop finishes each record before it pulls the next';

/** A client of one cluster. It fails over between nodes, and stores a retried write once. */
export class Client {
  readonly #nodes: Nodes;
  readonly #writer: Writer;

  constructor(nodes: string | readonly string[], options: ClientOptions = {}) {
    checkOptions(options, ["token", "ca", "timeout", "fetch"]);
    const { token, ca, timeout = 30_000 } = options;
    if (ca !== undefined && options.fetch) throw new GravenError("usage", "`ca` and `fetch` exclude each other");
    if (token !== undefined && !/^\s*[!-~]+\s*$/.test(token)) {
      throw new GravenError("usage", "the token is not one that `graven certs token` has printed");
    }
    if (!(timeout > 0)) throw new GravenError("usage", "the timeout must be positive");
    const native = options.fetch ? undefined : sendWithNode(ca);
    const send = native ?? sendWithFetch(options.fetch ?? ((url, init) => fetch(url, init)));
    const headers: Record<string, string> = token === undefined ? {} : { authorization: `Bearer ${token.trim()}` };
    this.#nodes = new Nodes(typeof nodes === "string" ? [nodes] : nodes, headers, timeout, send);
    this.#writer = new Writer(this.#nodes);
  }

  stream(name: string): Stream {
    return this.#open("stream", name);
  }

  /** All partitions of a topic, or one. */
  topic(name: string, partition?: number): Stream {
    return this.#open("topic", name, partition);
  }

  /** All streams whose names begin with `prefix`, for reading. */
  prefix(prefix: string): Stream {
    return this.#open("prefix", prefix);
  }

  /** The whole log, for appending and reading. */
  log(): Stream {
    return new Stream(this.#writer, {});
  }

  #open(kind: string, name: string, partition?: number): Stream {
    // Without the name, requests would go to the whole log.
    if (typeof name !== "string") throw new TypeError(`the name of the ${kind} must be a string`);
    return new Stream(this.#writer, { [kind]: name, partition });
  }

  /** Commits a transaction, exactly once. */
  async transact(transaction: Transaction, options: WriteOptions = {}): Promise<Committed> {
    checkOptions(options, ["idempotencyKey", "signal"]);
    return this.#writer.commit(transaction.lines, options);
  }

  /** Reads a key; `null` if it does not exist. */
  async get(key: string, options?: Abortable): Promise<Entry | null> {
    const signal = signalOf(options);
    try {
      const { bytes, headers } = await this.#nodes.send({ method: "GET", path: `/v1/keys/${segment(key)}`, signal });
      return { key, value: bytes, text: toText(bytes), revision: revisionOf(headers), deleted: false };
    } catch (error) {
      if (error instanceof GravenError && error.code === "not_found") return null;
      throw error;
    }
  }

  /** Sets a key, exactly once. With `ifRevision` it must be at that revision; 0 if it is new. */
  async put(key: string, value: Data, options: KeyOptions = {}): Promise<Committed> {
    checkOptions(options, ["ifRevision", "signal"]);
    const { ifRevision, signal } = options;
    return this.transact(new Transaction().put(key, value, { ifRevision }), { signal });
  }

  /** Deletes a key if it exists. With `ifRevision` it must be at that revision. */
  async delete(key: string, options: KeyOptions = {}): Promise<Committed> {
    checkOptions(options, ["ifRevision", "signal"]);
    const { ifRevision, signal } = options;
    return this.transact(new Transaction().delete(key, { ifRevision }), { signal });
  }

  /** Lists the keys that begin with `prefix`. */
  async keys(prefix = "", options?: Abortable): Promise<Listing> {
    const signal = signalOf(options);
    const request = { method: "GET", path: "/v1/keys", query: { prefix }, signal, check: checkLastLine, isRead: true };
    let answer = await this.#nodes.send(request);
    const revision = revisionOf(answer.headers);
    let lines = answer.lines<KeyLine>(["key"]);

    // Asks for the rest of a list that may have been cut between two keys.
    while (mayHideCut(answer.headers)) {
      answer = await this.#nodes.send({ ...request, query: { prefix, after: lines.at(-1)?.key } });
      const rest = answer.lines<KeyLine>(["key"]);
      lines = lines.concat(rest);
      // Keys that are newer than the list may never stop coming, and a watch reports them.
      if (rest.every((line) => line.revision > revision)) break;
    }
    return { entries: lines.map(parseEntry), revision };
  }

  /** The changes after the revision `after`, such as that of `keys`, of the keys with `prefix`. */
  async *watch(prefix: string, after: number, options: { signal?: AbortSignal } = {}): AsyncGenerator<Entry, void> {
    checkOptions(options, ["signal"]);
    const path = `/v1/keys/${prefix && segment(prefix)}`;
    for await (const line of feed<KeyLine>(this.#nodes, path, { watch: String(after) }, options)) {
      yield parseEntry(line);
    }
  }

  /** Waits for a lock, and holds it until `release`. */
  lock(name: string, options?: LockOptions): Promise<Held>;
  /** Holds a lock while `block` runs. Throws `session_expired` if it was lost meanwhile. */
  lock<T>(name: string, block: Block<T>, options?: LockOptions): Promise<T>;
  async lock<T>(name: string, block: Block<T> | LockOptions = {}, options: LockOptions = {}): Promise<T | Held> {
    if (typeof block !== "function") {
      if (typeof options === "function") throw new TypeError("pass the block before the options");
      return Held.acquire(this.#nodes, name, block);
    }
    const held = await Held.acquire(this.#nodes, name, options);
    try {
      const result = await block(held);
      if (!held.lost) return result;
      throw new GravenError("session_expired", `the lock "${name}" was lost before its block ended`, "unknown");
    } finally {
      await held.release();
    }
  }
}

/** "start", "end", an offset, -N for the last N records, or a time. */
export type Start = number | string | Date;

export interface AppendOptions extends RecordFields, Schedule, WriteOptions {
  /** The offset that the first record must get. */
  expect?: number;
  /** A lock that must still be held. */
  lock?: { fence: number };
}

export interface CreateOptions extends Abortable {
  contentType?: string;
  partitions?: number;
  /** Remove records whose keys have later ones. */
  compact?: boolean;
}

export interface ReadOptions {
  /** In a topic or a prefix, a number is a `logOffset`. */
  start?: Start;
  /** Start after the record with this `position`. */
  after?: string | null;
  /** Resume at this cursor. `start` then applies to a new one. Most programs want `consume`. */
  cursor?: string;
  /**
   * When the cursor moves; required with `cursor`. With "manual", only the iterator's `commit`
   * moves it. With "next", a record is done once the next one is pulled, so anything that pulls
   * ahead, such as `Readable.from`, loses records in a crash.
   */
  commit?: "next" | "manual";
  /** Wait for new records; in one stream or partition, until that is closed. */
  follow?: boolean;
  /** Throw `conflict` for a removed tombstone even if the read starts at a time or at -N. */
  strict?: boolean;
  /**
   * Continue after trimmed records and removed tombstones, and warn of each such gap instead of
   * throwing. A function is called with the error instead, before the next record is delivered.
   */
  skipTrimmed?: boolean | ((skipped: GravenError) => void);
  /** Ends the iteration with the signal's reason. */
  signal?: AbortSignal;
}

export interface CommitOptions extends Abortable {
  /** Is committed together with the cursor's move, or neither is. */
  transaction?: Transaction;
}

/** The records of `read`. */
export interface Reading extends AsyncGenerator<StoredRecord, void> {
  /**
   * Moves the cursor past `record` and all that were delivered before it. The read must have
   * `commit: "manual"`. If a transaction is refused, the read and the commits of later records fail
   * unless `record` is first committed again, with another transaction or without one. An unknown
   * outcome ends the read.
   */
  commit(record: StoredRecord, options?: CommitOptions): Promise<Committed | undefined>;
}

export interface ConsumeOptions extends Pick<ReadOptions, "skipTrimmed"> {
  /** The start of a new cursor. */
  start?: Start;
  /** The handler gets lists of up to this many records. */
  batch?: number;
  /** With `false`, the call returns after the existing records, and not when the stream closes. */
  follow?: boolean;
  /** Ends the call with the signal's reason, once a running handler has ended. */
  signal?: AbortSignal;
}

/** A stream, a topic or one of its partitions, a prefix, or the whole log. */
export class Stream {
  readonly #nodes: Nodes;
  readonly #writer: Writer;
  /** @internal */
  readonly target: Query;

  /** @internal */
  constructor(writer: Writer, target: Query) {
    this.#nodes = writer.nodes;
    this.#writer = writer;
    this.target = target;
  }

  /** Creates the stream or topic, unless it exists with these settings. */
  async create(options: CreateOptions = {}): Promise<void> {
    checkOptions(options, ["contentType", "partitions", "compact", "signal"]);
    const { contentType, partitions, compact, signal } = options;
    const path = `/v1/stream/${segment(String(this.target.stream ?? this.target.topic ?? ""))}`;

    const headers: Record<string, string> = {};
    if (contentType !== undefined) headers["content-type"] = contentType;
    if (partitions !== undefined) headers["stream-partitions"] = String(partitions);
    if (compact !== undefined) headers["stream-compact"] = String(compact);

    await this.#nodes.send({ method: "PUT", path, headers, writes: true, signal });
  }

  /** Appends exactly once, and atomically for each partition. Creates a missing stream. */
  async append(records: Records, options: AppendOptions = {}): Promise<Ack> {
    checkOptions(options, ["key", "headers", "expect", "lock", "at", "delay", "idempotencyKey", "signal"]);
    const { expect, lock, at, delay } = options;
    const fence = lock === undefined ? undefined : String(lock.fence);
    const terms = { expect, lock: fence, at: position(at), in: delayText(delay) };
    return this.#writer.append(this.target, terms, encodeRecords(records, options, appendKey), options);
  }

  /** Iterates over records, without a gap or a duplicate. Throws `trimmed` instead of skipping. */
  read(options: ReadOptions = {}): Reading {
    let manual: ManualReader | undefined;
    const records = this.#read(options, (reader) => (manual = reader));
    const commit = async (record: StoredRecord, commitOptions: CommitOptions = {}) => {
      if (!manual) throw new GravenError("usage", '`commit` needs a record of a read with `commit: "manual"`');
      return manual.commit(record, commitOptions);
    };
    return Object.assign(records, { commit });
  }

  async *#read(options: ReadOptions, onManual: (reader: ManualReader) => void): AsyncGenerator<StoredRecord, void> {
    checkOptions(options, ["start", "after", "cursor", "commit", "follow", "strict", "skipTrimmed", "signal"]);
    const { after, cursor, commit } = options;
    const query = this.#queryOf(options);
    if (cursor === undefined) {
      if (commit !== undefined) throw new GravenError("usage", "`commit` needs a `cursor`");
      for await (const line of feed<RecordLine>(this.#nodes, "/v1/log", query, options)) yield new StoredRecord(line);
      return;
    }

    if (after) throw new GravenError("usage", "`cursor` and `after` exclude each other");
    if (commit === "next") return yield* new StoringReader(this.#cursor(cursor)).read(query, options);
    if (commit !== "manual") throw new GravenError("usage", NO_COMMIT);

    const reader = new ManualReader(this.#cursor(cursor));
    onManual(reader);
    yield* reader.read(query, options);
  }

  /**
   * Calls and awaits `handler` for each record after `cursor`, at least once. The cursor moves past
   * a record after its handler has ended, at most four times a second and at the end. An exception
   * of the handler ends the call, and that record comes again. Outages are waited out, once the
   * call has reached the cluster within the client's timeout.
   */
  consume(cursor: string, handler: Handler<StoredRecord>, options?: ConsumeOptions & { batch?: never }): Promise<void>;
  /** The same for lists of up to `batch` records. */
  consume(cursor: string, handler: Handler<StoredRecord[]>, options: ConsumeOptions & { batch: number }): Promise<void>;
  async consume(cursor: string, handler: Handler<never>, options: ConsumeOptions = {}): Promise<void> {
    if (typeof handler !== "function") throw new TypeError("the handler of `consume` must be a function");
    checkOptions(options, ["batch", "start", "skipTrimmed", "follow", "signal"]);
    const { batch, follow = true } = options;
    if (batch !== undefined && !(Number.isInteger(batch) && batch > 0)) {
      throw new GravenError("usage", `batch is ${batch}, it must be a positive integer`);
    }

    const query = this.#queryOf({ ...options, follow });
    await new StoringReader(this.#cursor(cursor)).consume(query, options, handler, batch);
  }

  #queryOf({ start, after, follow, skipTrimmed }: ReadOptions): Query {
    const query: Query = { ...this.target, from: position(start), after, live: follow ? "sse" : undefined };
    if (skipTrimmed) query.skip_trimmed = "true";
    return query;
  }

  #cursor(name: string): Cursor {
    // Otherwise `null` or `undefined` would become a name.
    if (typeof name !== "string") throw new TypeError("the name of the cursor must be a string");
    if (!("stream" in this.target || "topic" in this.target)) {
      const message = "a prefix or the log has no cursor; use `client.stream(..)` or `client.topic(..)`";
      throw new GravenError("usage", message);
    }
    return new Cursor(this.#writer, this.target, name);
  }

  /** Iterates over tasks. All workers with the same `cursor` share the records. */
  work(cursor: string, options: WorkOptions = {}): AsyncGenerator<Task, void> {
    return Task.takeAll(this.#writer, this.target, cursor, options);
  }
}

function parseEntry({ key, revision, value: text, base64 = "", deleted = false }: KeyLine): Entry {
  const value = decode(text ?? { base64 });
  return { key, value, text: text ?? toText(value), revision, deleted };
}

function revisionOf(headers: ResponseHeaders): number {
  if (!headers.has("graven-revision")) throw malformed();
  return Number(headers.get("graven-revision"));
}

/** Ignores the index that `names.map(client.get, client)` passes in place of options. */
function signalOf(options: Abortable | undefined): AbortSignal | undefined {
  if (typeof options === "object") checkOptions(options, ["signal"]);
  return options?.signal;
}
