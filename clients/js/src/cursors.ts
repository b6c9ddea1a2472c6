/**
 * A cursor in the cluster, and the read that resumes at it. Each move names the offset at which it
 * expects the cursor, so a second reader causes `conflict`.
 */

import { IN_FLIGHT_MAX } from "./admission.js";
import { GravenError, hasCode } from "./errors.js";
import { feed, type FeedOptions, reporter, type Trimmed } from "./feeds.js";
import type { RecordLine, StoredRecord } from "./records.js";
import { type Nodes, type Query, type Request, segment } from "./requests.js";
import { type Committed, partitionName, Transaction } from "./transactions.js";
import { wholeTopic, type Writer } from "./writer.js";

/** The partitions that are stored at once. This leaves room for the client's other calls. */
const STORING_MAX = IN_FLIGHT_MAX / 2;

export type Limits = Pick<Request, "timeoutMs" | "signal" | "isRead">;

/** The offset of a partition's next record, and the id of the record before it, if it was read. */
export interface Progress {
  offset: number;
  id?: string;
}

export type ProgressByPartition = Map<number, Progress>;

export class Cursor {
  /** The time of the latest confirmed move. */
  movedAt = 0;
  readonly #nodes: Nodes;
  readonly #path: string;
  // By partition: the moves without an answer so far, and the confirmed offsets. A partition that
  // has no cursor yet is not in `#stored`.
  readonly #sent: ProgressByPartition = new Map();
  readonly #stored = new Map<number, number>();
  /** With this id, a later stream of the same name refuses the moves. */
  #streamId?: string | null;
  #lastTurn: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly writer: Writer,
    private readonly target: Query,
    private readonly name: string,
  ) {
    this.#nodes = writer.nodes;
    this.#path = `/v1/cursors/${segment(name)}`;
  }

  get timeoutMs(): number {
    return this.#nodes.timeoutMs;
  }

  /**
   * Creates the cursor where it is missing, and returns the lines after it. `onSkipped` is called
   * for trimmed records that the read skips, after all earlier lines were consumed.
   */
  async open(
    { from, ...query }: Query,
    options: FeedOptions,
    onSkipped: (partition: number, progress: Progress) => void,
  ): Promise<AsyncGenerator<RecordLine, void>> {
    const limits = { signal: options.signal, isRead: true };
    const found = await this.#create({ from }, limits).catch(async (error: unknown) => {
      if (!options.skipTrimmed || !hasCode(error, "trimmed")) throw error;
      const offsets = await this.#create({ from, skip_trimmed: "true" }, limits);
      reporter(options)(error);
      return offsets;
    });
    found.forEach((offset, at) => {
      if (offset !== null) this.#stored.set(Number(this.target.partition ?? at), offset);
    });
    await this.#checkMovable(limits);

    const offsets = found.map((offset) => offset ?? 0);
    const start = wholeTopic(this.target) === undefined ? { from: offsets[0] } : { offsets: offsets.join(",") };
    const onTrimmed = (trimmed: Trimmed) => onSkipped(this.partitionOf(trimmed), { offset: trimmed.to });
    return feed<RecordLine>(this.#nodes, "/v1/log", { ...query, ...start }, { ...options, onSkipped: onTrimmed });
  }

  /** The partition of a record or a trim, whose line may not report one. */
  partitionOf({ partition }: { partition?: number | null }): number {
    return partition ?? Number(this.target.partition ?? 0);
  }

  hasPassed(record: StoredRecord): boolean {
    return this.#offsetIn(this.partitionOf(record)) > record.offset;
  }

  /** Runs `action` after those of earlier calls. The result need not be awaited. */
  inTurn<T>(action: () => Promise<T>): Promise<T> {
    const result = this.#lastTurn.then(action);
    this.#lastTurn = result.catch(() => undefined);
    return result;
  }

  /** Moves the cursor forward to `targets`, with a request for each partition. */
  async store(targets: ProgressByPartition, limits: Limits): Promise<void> {
    const pending = this.#behind(targets);
    const storePending = async () => {
      for (let next; (next = pending.pop()); ) await this.#storePartition(...next, limits);
    };

    const jobs = Array.from({ length: Math.min(pending.length, STORING_MAX) }, storePending);
    // Even after a failure, the next commit must not begin while requests are in flight.
    await Promise.allSettled(jobs);
    await Promise.all(jobs);
  }

  /** Moves the cursor to `targets`, which end after `last`, atomically with `transaction`. */
  async storeWith(targets: ProgressByPartition, last: StoredRecord, transaction: Transaction): Promise<Committed> {
    await this.store(this.#sent, {});
    if (this.hasPassed(last)) {
      throw new GravenError("conflict", `the record ${last.id} is already committed, so its transaction is refused`);
    }
    await this.#checkHistory(last);

    const pending = this.#behind(targets);
    const moves = new Transaction();
    for (const [partition, { offset }] of pending) {
      moves.advance(this.#streamName(partition), this.name, offset, { expect: this.#offsetIn(partition) });
    }

    const committed = await this.writer.commit([...transaction.lines, ...moves.lines]);
    for (const [partition, { offset }] of pending) this.#stored.set(partition, offset);
    return committed;
  }

  #streamName(partition: number): string {
    return partitionName(this.target.stream ?? this.target.topic, partition);
  }

  #offsetIn(partition: number): number {
    return this.#stored.get(partition) ?? 0;
  }

  #behind(targets: ProgressByPartition): [number, Progress][] {
    return [...targets].filter(([partition, { offset }]) => offset > this.#offsetIn(partition));
  }

  /** Throws `forbidden` if workers use the cursor. Otherwise only its first move would tell. */
  async #checkMovable(limits: Limits): Promise<void> {
    if (!(await this.#mayBeQueue(limits))) return;

    // Workers may use only other partitions, so a move that changes nothing decides.
    for (const [partition, offset] of this.#stored) {
      try {
        await this.#put(partition, offset, limits);
      } catch (error) {
        if (!(error instanceof GravenError) || error.code === "forbidden" || error.isTemporary) throw error;
      }
    }
  }

  /** Asks about all partitions in one request. True also if the node refuses to tell. */
  async #mayBeQueue(limits: Limits): Promise<boolean> {
    const path = `/v1/groups/${segment(this.name)}`;
    const query = { topic: this.#streamName(Number(this.target.partition ?? 0)) };
    try {
      const group = await this.#nodes.send({ method: "GET", path, query, ...limits });
      return group.json<{ kind: string }>(["kind"]).kind === "queue";
    } catch (error) {
      if (!(error instanceof GravenError) || error.isTemporary) throw error;
      return true;
    }
  }

  /** Throws if a drop or a restore has lost the record. A transaction has no ids of streams. */
  async #checkHistory(last: StoredRecord): Promise<void> {
    const query = { ...this.target, after: last.position, count: 0, strict: false, skip_trimmed: true };
    await this.#nodes.send({ method: "GET", path: "/v1/log", query, isRead: true });
  }

  /** Creates the cursor where it is missing, and returns its offsets. */
  async #create(query: Query, limits: Limits): Promise<(number | null)[]> {
    const request = { path: this.#path, query: { ...this.target, ...query, stream_id: this.#streamId }, ...limits };
    const created = await this.#nodes.send({ method: "POST", ...request });
    this.#streamId ??= created.headers.get("graven-stream-id");
    return created.json<{ offsets: (number | null)[] }>(["offsets"]).offsets;
  }

  async #storePartition(partition: number, progress: Progress, limits: Limits): Promise<void> {
    if (!this.#stored.has(partition)) {
      const [created] = await this.#create({ partition, from: 0 }, limits);
      this.#stored.set(partition, created ?? 0);
    }
    while (this.#offsetIn(partition) < progress.offset) {
      await this.#advance(partition, this.#sent.get(partition) ?? progress, limits);
    }
  }

  async #advance(partition: number, progress: Progress, limits: Limits): Promise<void> {
    const { offset, id } = progress;
    this.#sent.set(partition, progress);
    try {
      // With the id, the cursor does not pass other records if a restore has lost the handled ones.
      await this.#put(partition, id ?? offset, limits);
    } catch (error) {
      // Nodes of 0.1.8 take only an offset.
      if (!hasCode(error, "usage") || id === undefined) throw error;
      await this.#put(partition, offset, limits);
    }
    this.#sent.delete(partition);
    this.#stored.set(partition, offset);
    this.movedAt = performance.now();
  }

  async #put(partition: number, offsetOrId: number | string, limits: Limits): Promise<void> {
    const query: Query = { ...this.target, expect: this.#offsetIn(partition), stream_id: this.#streamId };
    if ("topic" in query) query.partition = partition;

    const body = String(offsetOrId);
    await this.#nodes.send({ method: "PUT", path: this.#path, query, body, writes: true, ...limits });
  }
}

export function progressAfter({ offset, id }: RecordLine): Progress {
  return { offset: offset + 1, id };
}
