/** A read that resumes at a cursor, and advances it. Each record is delivered at least once. */

import { abortable, CLEANUP_MS, within } from "./aborts.js";
import { IN_FLIGHT_MAX } from "./admission.js";
import { GravenError, hasCode } from "./errors.js";
import { BUSY_MAX_MS, feed, type FeedOptions, reporter, type Trimmed } from "./feeds.js";
import { type RecordLine, StoredRecord } from "./records.js";
import { type Nodes, type Query, type Request, segment } from "./requests.js";
import { wholeTopic } from "./writer.js";

/** Progress is stored after this delay, so that many records share one request. */
const COMMIT_MS = 1000;
/** The partitions that are stored at once. This leaves room for the client's other calls. */
const STORING_MAX = IN_FLIGHT_MAX / 2;

type Limits = Pick<Request, "timeoutMs" | "signal" | "isRead">;

/** The offset of a partition's next record, and the id of the record before it, if it was read. */
interface Progress {
  offset: number;
  id?: string;
}

export class CursorReader {
  readonly #path: string;
  // Progress by partition: handled by the caller, sent without an answer so far, and confirmed. A
  // partition that has no cursor yet is not in `#stored`.
  readonly #handled = new Map<number, Progress>();
  readonly #sent = new Map<number, Progress>();
  readonly #stored = new Map<number, number>();
  /** With this id, a later stream of the same name refuses the progress. */
  #streamId?: string | null;
  #committing = Promise.resolve();
  #timer?: ReturnType<typeof setTimeout>;
  /** When the timer should fire; infinite once its commit is requested. */
  #due = Infinity;
  #error?: GravenError;
  #hasEnded = false;

  constructor(
    private readonly nodes: Nodes,
    private readonly target: Query,
    cursor: string,
  ) {
    this.#path = `/v1/cursors/${segment(cursor)}`;
  }

  async *read({ from, ...query }: Query, options: FeedOptions): AsyncGenerator<StoredRecord, void> {
    const { signal } = options;
    const found = await this.#create({ from }, { signal, isRead: true }).catch(async (error: unknown) => {
      if (!options.skipTrimmed || !hasCode(error, "trimmed")) throw error;
      const offsets = await this.#create({ from, skip_trimmed: "true" }, { signal, isRead: true });
      reporter(options)(error);
      return offsets;
    });
    found.forEach((offset, at) => {
      if (offset !== null) this.#stored.set(Number(this.target.partition ?? at), offset);
    });
    const offsets = found.map((offset) => offset ?? 0);
    const start = wholeTopic(this.target) === undefined ? { from: offsets[0] } : { offsets: offsets.join(",") };

    const onSkipped = ({ partition, to }: Trimmed) => this.#onHandled(partition, { offset: to });
    const lines = feed<RecordLine>(this.nodes, "/v1/log", { ...query, ...start }, { ...options, onSkipped });
    try {
      for await (const line of lines) {
        if (this.#error) throw this.#error;
        const deliveredAt = performance.now();
        yield new StoredRecord(line);
        this.#onHandled(line.partition, { offset: line.offset + 1, id: line.id });

        // If each record blocks the event loop for long, a commit in the background would take
        // many seconds.
        const now = performance.now();
        const isSlow = now - deliveredAt > BUSY_MAX_MS;
        if (isSlow && now >= this.#due) await abortable(within(CLEANUP_MS, this.#commitScheduled()), signal);
      }
      await this.#commit({ signal });
    } finally {
      this.#hasEnded = true;
      await this.#commit({ timeoutMs: CLEANUP_MS }).catch(() => undefined);
    }
  }

  /** Creates the cursor where it is missing, and returns its offsets. */
  async #create(query: Query, limits: Limits): Promise<(number | null)[]> {
    const request = { path: this.#path, query: { ...this.target, ...query, stream_id: this.#streamId }, ...limits };
    const created = await this.nodes.send({ method: "POST", ...request });
    this.#streamId ??= created.headers.get("graven-stream-id");
    return created.json<{ offsets: (number | null)[] }>(["offsets"]).offsets;
  }

  #onHandled(partition: number | undefined, progress: Progress): void {
    this.#handled.set(partition ?? Number(this.target.partition ?? 0), progress);
    this.#scheduleCommit();
  }

  #scheduleCommit(): void {
    if (this.#timer) return;

    this.#due = performance.now() + COMMIT_MS;
    this.#timer = setTimeout(() => void this.#commitScheduled(), COMMIT_MS);
  }

  async #commitScheduled(): Promise<void> {
    clearTimeout(this.#timer);
    this.#due = Infinity;
    await this.#commit({ timeoutMs: CLEANUP_MS }).catch(() => this.#maybeRetry());
  }

  #maybeRetry(): void {
    if (this.#hasEnded || this.#error || this.#timer) return;

    this.#scheduleCommit();
    // In Node.js, the retries of an abandoned reader must not keep the process alive.
    (this.#timer as { unref?: () => void } | undefined)?.unref?.();
  }

  /** Stores the progress, after any earlier commit. The result need not be awaited. */
  #commit(limits: Limits): Promise<void> {
    const committed = this.#committing.then(async () => {
      clearTimeout(this.#timer);
      this.#timer = undefined;
      await this.#storeAll(limits);
    });

    this.#committing = committed.catch((error) => {
      if (error instanceof GravenError && !error.isTemporary) this.#error = error;
    });
    return committed;
  }

  async #storeAll(limits: Limits): Promise<void> {
    const pending = [...this.#handled].filter(([number, { offset }]) => offset > (this.#stored.get(number) ?? 0));
    const storePending = async () => {
      for (let next; (next = pending.pop()); ) await this.#store(...next, limits);
    };

    const jobs = Array.from({ length: Math.min(pending.length, STORING_MAX) }, storePending);
    // Even after a failure, the next commit must not begin while requests are in flight.
    await Promise.allSettled(jobs);
    await Promise.all(jobs);
  }

  async #store(partition: number, progress: Progress, limits: Limits): Promise<void> {
    if (!this.#stored.has(partition)) {
      const [created] = await this.#create({ partition, from: 0 }, limits);
      this.#stored.set(partition, created ?? 0);
    }
    while ((this.#stored.get(partition) ?? 0) < progress.offset) {
      await this.#advance(partition, this.#sent.get(partition) ?? progress, limits);
    }
  }

  async #advance(partition: number, progress: Progress, limits: Limits): Promise<void> {
    const query: Query = { ...this.target, expect: this.#stored.get(partition) ?? 0, stream_id: this.#streamId };
    if ("topic" in query) query.partition = partition;

    const { offset, id } = progress;
    const request = { method: "PUT", path: this.#path, query, writes: true, ...limits };
    this.#sent.set(partition, progress);
    try {
      // With the id, the cursor does not pass other records if a restore has lost the handled ones.
      await this.nodes.send({ ...request, body: id ?? String(offset) });
    } catch (error) {
      // Nodes of 0.1.8 take only an offset.
      if (!hasCode(error, "usage") || id === undefined) throw error;
      await this.nodes.send({ ...request, body: String(offset) });
    }
    this.#sent.delete(partition);
    this.#stored.set(partition, offset);
  }
}
