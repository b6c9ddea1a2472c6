/**
 * Readers that store their cursor in the background: `read` with `commit: "next"`, and `consume`.
 * A record is delivered, then done, then stored. Only the step to done differs between the two.
 */

import { abortable, CLEANUP_MS, onAbort, within } from "./aborts.js";
import { Batches } from "./batches.js";
import { type Cursor, type Limits, type Progress, progressAfter, type ProgressByPartition } from "./cursors.js";
import { GravenError } from "./errors.js";
import { BUSY_MAX_MS, type FeedOptions } from "./feeds.js";
import { isOutage, outlastOutages } from "./outages.js";
import { type RecordLine, StoredRecord } from "./records.js";
import type { Query } from "./requests.js";

/** Progress is stored after this delay, so that many records share one request. */
const COMMIT_MS = 250;
/** A pending commit gets this share of the time that a slow record has taken. */
const COMMIT_SHARE = 0.1;

export class StoringReader {
  readonly #done: ProgressByPartition = new Map();
  /** The progress that is done once the caller has finished its records; unset if it has none. */
  #delivered?: [number, Progress][];
  /** Ends the read, for the caller's signal or because the cursor cannot be stored. */
  readonly #stop = new AbortController();
  /** Ends the commits that are still pending when the reader has closed. */
  readonly #giveUp = new AbortController();
  #unsubscribe?: () => void;
  #timer?: ReturnType<typeof setTimeout>;
  /** When the timer should fire; infinite once its commit is requested. */
  #due = Infinity;
  /** The latest commit in the background, until it has ended. */
  #pending?: Promise<void>;
  /** The time of the first of the commits in a row that no node has answered. */
  #failingSince?: number;
  /** The error of the latest commit, once commits have failed for the client's timeout. */
  #outage?: GravenError;
  #hasEnded = false;

  constructor(private readonly cursor: Cursor) {}

  /** A record is done when the next one is pulled. */
  async *read(query: Query, options: FeedOptions): AsyncGenerator<StoredRecord, void> {
    try {
      for await (const line of await this.#open(query, options)) {
        const deliveredAt = performance.now();
        yield this.#deliver(line);
        this.#onDone();

        const recordMs = performance.now() - deliveredAt;
        if (recordMs > BUSY_MAX_MS) await this.#letCommitRun(recordMs);
        if (this.#outage) throw this.#outage;
      }
      await this.#commit({ signal: this.#stop.signal });
    } finally {
      await this.#close();
    }
  }

  /**
   * A record is done when the handler has returned. With `batch`, the handler gets lists of
   * records. Once the cursor is open, outages are waited out.
   */
  async consume(query: Query, options: FeedOptions, handler: (input: never) => unknown, batch?: number): Promise<void> {
    const { signal } = this.#stop;
    let lines: AsyncGenerator<RecordLine, void> | undefined;
    try {
      lines = await this.#open(query, { ...options, outlastsOutages: true });
      const batches = batch === undefined ? undefined : new Batches(lines, batch, (line) => this.#deliver(line));
      for (;;) {
        const { done, value } = await (batches ?? lines).next();
        if (done) break;

        const input = Array.isArray(value) ? value : this.#deliver(value);
        signal.throwIfAborted();
        const deliveredAt = performance.now();
        const result = handler(input as never);
        const outcome = result === undefined ? undefined : await Promise.resolve(result);
        if (typeof outcome === "object") await finishWork(outcome);

        this.#onDone();
        const recordMs = performance.now() - deliveredAt;
        if (recordMs > BUSY_MAX_MS) await this.#letCommitRun(recordMs);
      }
      await outlastOutages(() => this.#commit({ signal }), signal);
    } finally {
      // The abort ends a wait for the next line, behind which `return` would queue.
      this.#stop.abort();
      await lines?.return();
      await this.#close();
    }
  }

  #open(query: Query, options: FeedOptions): Promise<AsyncGenerator<RecordLine, void>> {
    const { signal } = options;
    signal?.throwIfAborted();
    this.#unsubscribe = onAbort(signal, () => this.#stop.abort(signal?.reason));

    return this.cursor.open(query, { ...options, signal: this.#stop.signal }, (partition, progress) => {
      if (this.#delivered) {
        this.#delivered.push([partition, progress]);
      } else {
        this.#done.set(partition, progress);
        this.#scheduleCommit();
      }
    });
  }

  #deliver(line: RecordLine): StoredRecord {
    this.#delivered ??= [];
    this.#delivered.push([this.cursor.partitionOf(line), progressAfter(line)]);
    return new StoredRecord(line);
  }

  #onDone(): void {
    for (const [partition, progress] of this.#delivered ?? []) this.#done.set(partition, progress);
    this.#delivered = undefined;
    this.#scheduleCommit();
  }

  /** Stores the cursor, unless it makes no progress for `CLEANUP_MS`. Earlier commits count too. */
  async #close(): Promise<void> {
    this.#hasEnded = true;
    this.#unsubscribe?.();

    const began = performance.now();
    const leftMs = () => Math.max(began, this.cursor.movedAt) + CLEANUP_MS - performance.now();
    const ended = this.#commitBestEffort().then(() => true, () => true);
    while (leftMs() > 0) {
      if (await within(leftMs(), ended)) return;
    }
    this.#giveUp.abort();
  }

  /**
   * Waits briefly for a pending commit, after a record that may have blocked the event loop. A
   * commit needs many iterations of the loop, and would otherwise get only one between two records.
   */
  async #letCommitRun(recordMs: number): Promise<void> {
    if (performance.now() >= this.#due) this.#startCommit();
    if (this.#pending) await abortable(within(COMMIT_SHARE * recordMs, this.#pending), this.#stop.signal);
  }

  #scheduleCommit(): void {
    if (this.#timer) return;

    this.#due = performance.now() + COMMIT_MS;
    this.#timer = setTimeout(() => this.#startCommit(), COMMIT_MS);
  }

  #startCommit(): void {
    clearTimeout(this.#timer);
    this.#due = Infinity;
    const pending = this.#commitInBackground().finally(() => {
      if (this.#pending === pending) this.#pending = undefined;
    });
    this.#pending = pending;
  }

  async #commitInBackground(): Promise<void> {
    try {
      await this.#commitBestEffort();
      this.#failingSince = this.#outage = undefined;
    } catch (error) {
      if (error instanceof GravenError && error.isTemporary) this.#onUnanswered(error);
      else if (isOutage(error)) this.#maybeRetry();
      else this.#stop.abort(error);
    }
  }

  /** One failure is no outage: the commit may have timed out because the event loop was blocked. */
  #onUnanswered({ message }: GravenError): void {
    const now = performance.now();
    this.#failingSince ??= now;
    if (now - this.#failingSince >= this.cursor.timeoutMs) {
      this.#outage = new GravenError("unavailable", `the cursor cannot be stored: ${message}`);
    }
    this.#maybeRetry();
  }

  #maybeRetry(): void {
    if (this.#hasEnded || this.#timer) return;

    this.#scheduleCommit();
    // In Node.js, the retries of an abandoned reader must not keep the process alive.
    (this.#timer as { unref?: () => void } | undefined)?.unref?.();
  }

  #commitBestEffort(): Promise<void> {
    return this.#commit({ timeoutMs: CLEANUP_MS, signal: this.#giveUp.signal });
  }

  #commit(limits: Limits): Promise<void> {
    return this.cursor.inTurn(() => {
      clearTimeout(this.#timer);
      this.#timer = undefined;
      return this.cursor.store(this.#done, limits);
    });
  }
}

/**
 * Waits for all promises in an array that a handler has returned, and throws the first one's error.
 * Refuses a generator or a lazy iterator, whose work would never run.
 */
async function finishWork(outcome: object | null): Promise<void> {
  if (Array.isArray(outcome)) {
    for (const settled of await Promise.allSettled(outcome.filter(isThenable))) {
      if (settled.status === "rejected") throw settled.reason;
    }
  } else if (/^\[object ((Async)?Generator|Iterator Helper)]$/.test(Object.prototype.toString.call(outcome))) {
    throw new TypeError("the handler of `consume` must not be a generator or return a lazy iterator");
  }
}

function isThenable(item: unknown): boolean {
  return typeof (item as Partial<PromiseLike<unknown>> | null | undefined)?.then === "function";
}
