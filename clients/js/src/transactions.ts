import { type Data, encode, encodeRecords, type RecordFields, type Records } from "./records.js";
import { checkOptions, type Line, type Nodes, writeRequest } from "./requests.js";

/** The offsets of the first and the last appended record. */
export interface Offsets {
  first: number;
  last: number;
}

export interface Committed {
  streams: Record<string, Offsets>;
  /** The revision of the last changed key, or 0. */
  revision: number;
  /** The transaction was trimmed before a retry, so the other fields are empty. */
  repeated: boolean;
}

/** Changes that are committed together or not at all. Each method adds lines. */
export class Transaction {
  /** @internal */
  readonly lines: Line[] = [];

  /** Appends to an existing stream. Partition N of a topic is the stream `TOPIC/N`. */
  append(stream: string, records: Records, fields: RecordFields = {}): this {
    checkOptions(fields, ["key", "headers"]);
    for (const { key_base64: key, ...line } of encodeRecords(records, fields)) {
      this.#add({ stream, record_key: key === undefined ? undefined : { base64: key }, ...line });
    }
    return this;
  }

  /** Requires that the next offset of the stream is `offset`. */
  expect(stream: string, offset: number): this {
    return this.#add({ stream, expect: offset });
  }

  /** Sets a key. With `ifRevision` it must be at that revision; 0 if it must not exist. */
  put(key: string, value: Data, options: { ifRevision?: number } = {}): this {
    checkOptions(options, ["ifRevision"]);
    return this.#add({ key, base64: encode(value), if: options.ifRevision });
  }

  delete(key: string, options: { ifRevision?: number } = {}): this {
    checkOptions(options, ["ifRevision"]);
    return this.#add({ key, value: null, if: options.ifRevision });
  }

  /** Requires the revision of a key that the transaction does not change. */
  expectKey(key: string, revision: number): this {
    return this.#add({ key, if: revision });
  }

  /** Moves a cursor forward to `offset`. With `expect` it must be at that offset. */
  advance(stream: string, cursor: string, offset: number, options: { expect?: number } = {}): this {
    checkOptions(options, ["expect"]);
    return this.#add({ stream, cursor, offset, expect: options.expect });
  }

  /** Requires that the lock is still held. */
  held(lock: { fence: number }): this {
    return this.#add({ lock: lock.fence });
  }

  #add(line: Line): this {
    this.lines.push(line);
    return this;
  }
}

/** @internal */
export async function commit(nodes: Nodes, lines: Line[]): Promise<Committed> {
  const answer = await nodes.send({ ...writeRequest("/v1/transactions", {}, lines), conditions: [...lines] });
  return { streams: {}, revision: 0, repeated: false, ...answer.json<Partial<Committed>>() };
}
