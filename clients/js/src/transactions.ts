import type { Stream } from "./client.js";
import { type Data, encode, encodeRecords, type RecordFields, type Records, transactionKey } from "./records.js";
import { checkOptions, delayText, type Line, position, type Query } from "./requests.js";

/** The offsets of the first and the last appended record. */
export interface Offsets {
  first: number;
  last: number;
}

export interface Schedule {
  /** The records are durable now, and appended at this time. */
  at?: Date;
  /** The records are durable now, and appended after this delay. */
  delay?: number;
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
  readonly lines: string[] = [];

  /**
   * Appends to an existing stream, or to `client.topic(..)`, where each record's key picks its
   * partition. All records with `at` or `delay` must have the same target and time.
   */
  append(stream: string | Stream, records: Records, options: RecordFields & Schedule = {}): this {
    checkOptions(options, ["key", "headers", "at", "delay"]);
    const { partition = null, ...named }: Query = typeof stream === "string" ? { stream } : stream.target;
    const target = partition === null ? named : { stream: partitionName(named.topic, partition) };
    const shared = { ...target, at: position(options.at), in: delayText(options.delay) };

    for (const line of encodeRecords(records, options, transactionKey, shared)) this.lines.push(line);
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
    this.lines.push(JSON.stringify(line));
    return this;
  }
}

/** @internal */
export function partitionName(topic: Query[string], partition: Query[string]): string {
  return partition ? `${topic}/${partition}` : String(topic);
}
