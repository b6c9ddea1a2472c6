/** A client for graven, the replicated log. Durations are in milliseconds. */

export type { Abortable } from "./aborts.js";
export { Client, Stream } from "./client.js";
export type { AppendOptions, ClientOptions, ConsumeOptions, CreateOptions, Entry, Listing } from "./client.js";
export type { CommitOptions, Reading, ReadOptions, Start } from "./client.js";
export { GravenError, GravenError as Error, type Outcome } from "./errors.js";
export { Held, type LockOptions } from "./locks.js";
export { type Data, type NewRecord, type RecordFields, StoredRecord } from "./records.js";
export { type Committed, type Offsets, type Schedule, Transaction } from "./transactions.js";
export { Task, type WorkOptions } from "./work.js";
export type { Ack, WriteOptions } from "./writer.js";
