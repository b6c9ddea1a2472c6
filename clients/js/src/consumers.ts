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
  #hasEnded = false;

  constructor(private readonly cursor: Cursor) {}

  /** A record is done when the next one is pulled. */
  async *read(query: Query, options: FeedOptions): AsyncGenerator<StoredRecord, void> {
    try {
      for await (const line of await this.#open(query, options)) {
        const deliveredAt = performance.now();
        yield this.#deliver(line);
        this.#onDone();
        if (this.#isOverdue(deliveredAt)) await this.#commitOverdue();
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
        if (result !== undefined) checkResult(await result);

        this.#onDone();
        if (this.#isOverdue(deliveredAt)) await this.#commitOverdue();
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

  /** If each record blocks the event loop for long, a commit in the background takes seconds. */
  #isOverdue(deliveredAt: number): boolean {
    const now = performance.now();
    return now - deliveredAt > BUSY_MAX_MS && now >= this.#due;
  }

  async #commitOverdue(): Promise<void> {
    await abortable(within(CLEANUP_MS, this.#commitScheduled()), this.#stop.signal);
  }

  #scheduleCommit(): void {
    if (this.#timer) return;

    this.#due = performance.now() + COMMIT_MS;
    this.#timer = setTimeout(() => void this.#commitScheduled(), COMMIT_MS);
  }

  async #commitScheduled(): Promise<void> {
    clearTimeout(this.#timer);
    this.#due = Infinity;
    try {
      await this.#commitBestEffort();
    } catch (error) {
      if (isOutage(error) || (error instanceof GravenError && error.isTemporary)) this.#maybeRetry();
      else this.#stop.abort(error);
    }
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

/** The call of a generator function does not run its body, so its records would be lost. */
function checkResult(result: unknown): void {
  if (typeof result === "object" && /^\[object (Async)?Generator]$/.test(Object.prototype.toString.call(result))) {
    throw new TypeError("the handler of `consume` must not be a generator");
  }
}
