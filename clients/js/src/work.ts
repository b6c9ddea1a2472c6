import type { Start } from "./client.js";
import { Lease, waits } from "./leases.js";
import { type RecordLine, StoredRecord } from "./records.js";
import { checkOptions, duration, type Nodes, position, type Query, randomId, segment } from "./requests.js";
import { commit, type Committed, type Transaction } from "./transactions.js";

/** The longest wait of one take. A node that hangs is noticed after it. */
const WAIT_MS = 10_000;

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
  /** Ends the iteration with the signal's reason. */
  signal?: AbortSignal;
}

interface Worker {
  nodes: Nodes;
  target: Query;
  cursor: string;
  path: string;
  lease: number;
}

type TaskLine = RecordLine & { attempt: number; hold: number };

/** A record of a work queue. Its lease is extended during `run`, and until the loop continues. */
export class Task extends StoredRecord {
  /** Counts from 1. */
  readonly attempt: number;
  readonly #worker: Worker;
  readonly #hold: number;
  readonly #lease: Lease;
  #isFinished = false;

  private constructor(worker: Worker, line: TaskLine) {
    super(line);
    this.attempt = line.attempt;
    this.#worker = worker;
    this.#hold = line.hold;
    this.#lease = new Lease(worker.nodes, worker.lease, this.#request("extend", { lease: duration(worker.lease) }));
  }

  /** @internal Each take has a number, so that a repeated one returns the same record. */
  static async *takeAll(nodes: Nodes, target: Query, cursor: string, options: WorkOptions): AsyncGenerator<Task, void> {
    checkOptions(options, ["ordered", "lease", "attempts", "retry", "start", "wait", "signal"]);
    const { ordered, lease = 60_000, attempts, retry, start, wait = Infinity, signal } = options;
    const path = `/v1/work/${segment(cursor)}`;
    const terms = { ordered: ordered || undefined, lease: duration(lease), attempts, retry: duration(retry) };
    const shared = { ...target, ...terms, from: position(start), worker: randomId() };
    for (let take = 1; ; ) {
      let line;
      for (const waitMs of waits(wait, WAIT_MS)) {
        const query = { ...shared, take: take++ };
        [line] = (await nodes.send({ method: "POST", path, query, writes: true, waitMs, signal })).lines<TaskLine>();
        if (line) break;
      }
      if (!line) return;
      const task = new Task({ nodes, target, cursor, path, lease }, line);
      task.#lease.start();
      try {
        yield task;
      } finally {
        task.#lease.stop();
      }
    }
  }

  /** Whether the lease has ended, so that another worker may have the record. */
  get lost(): boolean {
    return !this.#isFinished && this.#lease.isLost;
  }

  /** Runs `handle` and acknowledges the record. An exception fails the record, and propagates. */
  async run<T>(handle: (task: this) => T | Promise<T>): Promise<T> {
    this.#lease.start();
    try {
      let result;
      try {
        result = await handle(this);
      } catch (error) {
        // The handler's own exception matters more, and the lease ends by itself.
        if (!this.#isFinished) await this.fail(error).catch(() => undefined);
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
    const { nodes, target, cursor } = this.#worker;
    const name = target.stream ?? target.topic;
    const stream = this.partition ? `${name}/${this.partition}` : name;
    const line = { cursor, stream, hold: this.#hold, ack: [this.offset] };
    const committed = await commit(nodes, [...transaction.lines, line]);
    this.#isFinished = this.#lease.hasEnded = true;
    return committed;
  }

  /** Counts a failed attempt. The record is delivered again later, or becomes a dead letter. */
  fail(error: unknown = ""): Promise<void> {
    // The cluster keeps 200 bytes.
    return this.#report("fail", { error: String(error).slice(0, 200) });
  }

  /** Gives the record back without counting an attempt. */
  release(delay = 0): Promise<void> {
    return this.#report("release", { delay: duration(delay) });
  }

  async #report(action: string, query: Query): Promise<void> {
    await this.#worker.nodes.send({ ...this.#request(action, query), writes: true });
    this.#isFinished = this.#lease.hasEnded = true;
  }

  #request(action: string, own: Query) {
    const query = { ...this.#worker.target, partition: this.partition, hold: this.#hold, ...own };
    return { method: "POST", path: `${this.#worker.path}/${action}`, query, body: `[${this.offset}]` };
  }
}
