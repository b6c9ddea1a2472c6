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
  /** The error of a transaction with an unknown outcome. The cursor's offsets are unknown too. */
  #uncertainty?: GravenError;

  constructor(private readonly cursor: Cursor) {}

  async *read(query: Query, options: FeedOptions): AsyncGenerator<StoredRecord, void> {
    const lines = await this.cursor.open(query, options, (...step) => this.#onPassed(...step));
    let number = 0;
    for await (const line of lines) {
      const record = new StoredRecord(line);
      this.#onPassed(this.cursor.partitionOf(line), progressAfter(line));
      this.#deliveries.set(record, { number: ++number, page: this.#page, stepCount: this.#page.steps.length });
      yield record;

      if (this.#uncertainty) throw this.#uncertainty;
      for (const refusal of this.#refusals.values()) throw refusal;
    }
  }

  async commit(record: StoredRecord, options: CommitOptions): Promise<Committed | undefined> {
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
    if (this.#uncertainty) {
      const { code, message } = this.#uncertainty;
      throw new GravenError(code, `an earlier commit has ended this read: ${message}`);
    }
    for (const [number, refusal] of this.#refusals) {
      if (number >= delivery.number) continue;

      const problem = "the transaction of an earlier record was refused; commit that one first";
      throw new GravenError("usage", `${problem}: ${refusal.message}`);
    }

    const targets = replay(delivery.page, delivery.stepCount);
    let committed;
    if (transaction) {
      committed = await this.cursor.storeWith(targets, record, transaction).catch((error: unknown) => {
        if (error instanceof GravenError) this.#onFailedTransaction(record, delivery, error);
        throw error;
      });
    } else {
      await this.cursor.store(targets, {});
    }

    this.#refusals.delete(delivery.number);
    return committed;
  }

  #onFailedTransaction(record: StoredRecord, { number }: Delivery, error: GravenError): void {
    if (error.outcome === "unknown") this.#uncertainty = error;
    else if (!this.cursor.hasPassed(record)) this.#refusals.set(number, error);
  }
}

function replay({ before, steps }: Page, stepCount: number): ProgressByPartition {
  return new Map([...before, ...steps.slice(0, stepCount)]);
}
