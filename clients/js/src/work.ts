import { CLEANUP_MS } from "./aborts.js";
import type { Start } from "./client.js";
import { Lease, waits } from "./leases.js";
import { type RecordLine, StoredRecord } from "./records.js";
import { checkOptions, duration, position, type Query, randomId, type Request, segment } from "./requests.js";
import { type Committed, partitionName, type Transaction } from "./transactions.js";
import type { Writer } from "./writer.js";

export interface WorkOptions {
  /** A partition gives out a record only when its earlier ones are finished. */
  ordered?: boolean;
  /** How long the record of a dead worker stays reserved; a minute by default. */
  lease?: number;
  /** The number of failures after which a record becomes a dead letter. */
  attempts?: number;
  /** The delay after the first failure. It doubles with each further one. */
  retry?: number;
  /** Where a new cursor starts. */
  start?: Start;
  /** End the iteration when no task has arrived for this long; no limit by default. */
  wait?: number;
  /** The most records of one task; 1 by default. */
  batch?: number;
  /** Ends the iteration with the signal's reason. */
  signal?: AbortSignal;
}

interface Worker {
  writer: Writer;
  target: Query;
  cursor: string;
  path: string;
  lease: number;
  signal?: AbortSignal;
}

type Tasks = AsyncGenerator<Task, void>;
type TaskLine = RecordLine & { attempt: number; hold: number };

/** A record of a work queue. Its lease is extended during `run`, and until the loop continues. */
export class Task extends StoredRecord {
  /** Counts from 1. */
  readonly attempt: number;
  /** All records of the task. Its other fields are those of the first one. */
  readonly records: StoredRecord[];
  readonly #offsets: number[];
  readonly #worker: Worker;
  readonly #hold: number;
  readonly #lease: Lease;
  /** Whether the caller has begun with the task, or its loop has gone on. */
  #isClaimed = false;
  #isFinished = false;

  private constructor(worker: Worker, first: TaskLine, lines: TaskLine[], asked: number) {
    super(first);
    this.attempt = first.attempt;
    this.records = lines.map((line) => new StoredRecord(line));
    this.#worker = worker;
    this.#hold = first.hold;
    this.#offsets = lines.map((line) => line.offset);

    const renewal = this.#request("extend", { lease: duration(worker.lease) });
    this.#lease = new Lease(worker.writer.nodes, worker.lease, renewal, asked);
  }

  /** @internal Each take has a number, so that a repeated one returns the same records. */
  static async *takeAll(writer: Writer, target: Query, cursor: string, options: WorkOptions): Tasks {
    checkOptions(options, ["ordered", "lease", "attempts", "retry", "start", "wait", "batch", "signal"]);
    const { ordered, lease = 60_000, attempts, retry, start, wait = Infinity, batch, signal } = options;
    const worker = { writer, target, cursor, path: `/v1/work/${segment(cursor)}`, lease, signal };
    const terms = { ordered: ordered || undefined, lease: duration(lease), attempts, retry: duration(retry) };
    const shared = { ...target, ...terms, max: batch, from: position(start), worker: randomId() };

    for (let take = 1; ; ) {
      let task;
      for (const waitMs of waits(wait)) {
        signal?.throwIfAborted();
        const query = { ...shared, take: take++ };
        task = await Task.#take(worker, { query, waitMs, signal });
        // The answer may be old. Repeating the take renews the lease, or shows that it was lost.
        if (task && task.#lease.isDue) task = await Task.#take(worker, { query, signal });
        if (task) break;
      }
      if (!task) return;

      task.#lease.start();
      try {
        yield task;
        if (!signal?.aborted) task.#isClaimed = true;
      } finally {
        task.#lease.stop();
        if (!task.#isClaimed) await task.#giveBack();
      }
    }
  }

  static async #take(worker: Worker, terms: Partial<Request>): Promise<Task | undefined> {
    const asked = performance.now();
    try {
      const answer = await worker.writer.nodes.send({ method: "POST", path: worker.path, writes: true, ...terms });
      const lines = answer.lines<TaskLine>(["hold"]);
      return lines[0] && new Task(worker, lines[0], lines, asked);
    } catch (error) {
      // An aborted take may have got records. Repeating it tells which.
      if (terms.signal?.aborted) {
        const task = await Task.#take(worker, { query: terms.query, timeoutMs: CLEANUP_MS }).catch(() => undefined);
        if (task) await task.#giveBack();
      }
      throw error;
    }
  }

  /** Best effort: the lease also ends by itself. */
  async #giveBack(): Promise<void> {
    this.#lease.hasEnded = true;
    const request = { ...this.#request("release", {}), timeoutMs: CLEANUP_MS };
    await this.#worker.writer.nodes.send(request).catch(() => undefined);
  }

  /** Whether the lease has ended, so that another worker may have the record. */
  get lost(): boolean {
    return !this.#isFinished && this.#lease.isLost;
  }

  /** Runs `handle` and acknowledges the record. An exception fails the record, and propagates. */
  async run<T>(handle: (task: this) => T | Promise<T>): Promise<T> {
    this.#isClaimed = true;
    this.#lease.start();
    try {
      let result;
      try {
        result = await handle(this);
      } catch (error) {
        // Stopping the worker is not the record's fault, so it counts no attempt.
        const isAbort = this.#worker.signal?.aborted;
        // The handler's own exception matters more, and the lease ends by itself.
        if (!this.#isFinished) await (isAbort ? this.#giveBack() : this.fail(error).catch(() => undefined));
        throw error;
      }
      if (!this.#isFinished) await this.ack();
      return result;
    } finally {
      this.#lease.stop();
    }
  }

  /** Acknowledges, atomically with `transaction`. Throws `conflict` if another worker has it. */
  ack(): Promise<void>;
  ack(transaction: Transaction): Promise<Committed>;
  async ack(transaction?: Transaction): Promise<Committed | void> {
    if (!transaction) return this.#report("ack", {});
    this.#isClaimed = true;
    const { writer, target, cursor } = this.#worker;
    const stream = partitionName(target.stream ?? target.topic, this.partition);
    const line = { cursor, stream, hold: this.#hold, ack: this.#offsets };
    const committed = await writer.commit([...transaction.lines, JSON.stringify(line)]);
    this.#isFinished = this.#lease.hasEnded = true;
    return committed;
  }

  /** Counts a failed attempt. The record is delivered again later, or becomes a dead letter. */
  fail(error: unknown = ""): Promise<void> {
    // The cluster keeps 200 bytes.
    return this.#report("fail", { error: describe(error).slice(0, 200) });
  }

  /** Gives the record back without counting an attempt. */
  release(delay = 0): Promise<void> {
    return this.#report("release", { delay: duration(delay) });
  }

  async #report(action: string, query: Query): Promise<void> {
    this.#isClaimed = true;
    await this.#worker.writer.nodes.send({ ...this.#request(action, query), writes: true });
    this.#isFinished = this.#lease.hasEnded = true;
  }

  #request(action: string, own: Query) {
    const query = { ...this.#worker.target, partition: this.partition, hold: this.#hold, ...own };
    return { method: "POST", path: `${this.#worker.path}/${action}`, query, body: JSON.stringify(this.#offsets) };
  }
}

/** The text of a thrown value. `String` throws for some, such as an object without a prototype. */
function describe(error: unknown): string {
  try {
    return String(error);
  } catch {
    return Object.prototype.toString.call(error);
  }
}
