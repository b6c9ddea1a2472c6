/** The reader of `commit: "manual"`, whose cursor moves only when the program commits a record. */

import { abortable } from "./aborts.js";
import type { CommitOptions } from "./client.js";
import { type Cursor, type Progress, progressAfter, type ProgressByPartition } from "./cursors.js";
import { GravenError } from "./errors.js";
import type { FeedOptions } from "./feeds.js";
import { StoredRecord } from "./records.js";
import { checkOptions, type Query } from "./requests.js";
import { type Committed, Transaction } from "./transactions.js";

/** The steps of one page. Each page copies all partitions' offsets, and a commit replays a page. */
const PAGE_STEPS = 256;

/** A part of the order of delivery. Only its records refer to an earlier page. */
interface Page {
  before: ProgressByPartition;
  steps: [number, Progress][];
}

interface Delivery {
  /** Counts the records of the read. */
  number: number;
  page: Page;
  stepCount: number;
}

export class ManualReader {
  #page: Page = { before: new Map(), steps: [] };
  readonly #deliveries = new WeakMap<StoredRecord, Delivery>();
  /** By the number of the record. Nothing passes that record until it is committed again. */
  readonly #refusals = new Map<number, GravenError>();
  /** The error of a commit after which this reader no longer knows where the cursor is. */
  #failure?: GravenError;

  constructor(private readonly cursor: Cursor) {}

  async *read(query: Query, options: FeedOptions): AsyncGenerator<StoredRecord, void> {
    const lines = await this.cursor.open(query, options, (...step) => this.#onPassed(...step));
    let number = 0;
    for await (const line of lines) {
      const record = new StoredRecord(line);
      this.#onPassed(this.cursor.partitionOf(line), progressAfter(line));
      this.#deliveries.set(record, { number: ++number, page: this.#page, stepCount: this.#page.steps.length });
      yield record;

      if (this.#failure) throw this.#failure;
      for (const refusal of this.#refusals.values()) throw refusal;
    }
  }

  async commit(record: StoredRecord, options: CommitOptions): Promise<Committed | undefined> {
    if (options instanceof Transaction) {
      throw new TypeError("pass the transaction as an option: `commit(record, { transaction })`");
    }
    checkOptions(options, ["transaction", "signal"]);
    const { transaction, signal } = options;
    const delivery = this.#deliveries.get(record);
    if (!delivery) {
      throw new GravenError("usage", "`commit` takes a record that this read has delivered, and not a copy of it");
    }
    if (transaction !== undefined && !(transaction instanceof Transaction)) {
      throw new TypeError("`transaction` must be a Transaction");
    }

    signal?.throwIfAborted();
    // An abort ends only the wait, so that the reader learns the outcome.
    const stored = this.cursor.inTurn(() => this.#store(record, delivery, transaction));
    return abortable(stored, signal);
  }

  #onPassed(partition: number, progress: Progress): void {
    if (this.#page.steps.length === PAGE_STEPS) this.#page = { before: replay(this.#page, PAGE_STEPS), steps: [] };
    this.#page.steps.push([partition, progress]);
  }

  async #store(record: StoredRecord, delivery: Delivery, transaction?: Transaction): Promise<Committed | undefined> {
    if (this.#failure) {
      const { code, message } = this.#failure;
      throw new GravenError(code, `an earlier commit has ended this read, so begin a new one: ${message}`);
    }
    for (const [number, refusal] of this.#refusals) {
      if (number >= delivery.number) continue;

      const problem = "the transaction of an earlier record was refused; commit that one first";
      throw new GravenError("usage", `${problem}: ${refusal.message}`);
    }

    const targets = replay(delivery.page, delivery.stepCount);
    let committed;
    try {
      if (transaction) committed = await this.cursor.storeWith(targets, record, transaction);
      else await this.cursor.store(targets, {});
    } catch (error) {
      if (error instanceof GravenError) this.#onFailedCommit(record, delivery, transaction, error);
      throw error;
    }

    this.#refusals.delete(delivery.number);
    return committed;
  }

  #onFailedCommit(
    record: StoredRecord,
    { number }: Delivery,
    transaction: Transaction | undefined,
    error: GravenError,
  ): void {
    const isUncertain = transaction && error.outcome === "unknown";
    if (!isUncertain && this.cursor.hasPassed(record)) return;

    if (isUncertain || isConflictOfCursor(error, transaction)) this.#failure = error;
    else if (transaction) this.#refusals.set(number, error);
  }
}

/** Whether the cursor's move has failed, and not one of the program's lines, which come first. */
function isConflictOfCursor({ code, details }: GravenError, transaction: Transaction | undefined): boolean {
  return code === "conflict" && Number(details.line ?? Infinity) > (transaction?.lines.length ?? 0);
}

function replay({ before, steps }: Page, stepCount: number): ProgressByPartition {
  return new Map([...before, ...steps.slice(0, stepCount)]);
}
