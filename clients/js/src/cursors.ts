/** A read that resumes at a cursor, and advances it. Each record is delivered at least once. */

import { CLEANUP_MS } from "./aborts.js";
import { GravenError } from "./errors.js";
import { feed, type FeedOptions } from "./feeds.js";
import { type RecordLine, StoredRecord } from "./records.js";
import { type Nodes, type Query, type Request, segment } from "./requests.js";
import { wholeTopic } from "./writer.js";

/** Progress is stored after this delay, so that many records share one request. */
const COMMIT_MS = 1000;

type Limits = Pick<Request, "timeoutMs" | "signal">;

export class CursorReader {
  readonly #path: string;
  // Offsets by partition: handled by the caller, sent without an answer so far, and confirmed.
  readonly #handled = new Map<number, number>();
  readonly #sent = new Map<number, number>();
  readonly #stored = new Map<number, number>();
  #committing = Promise.resolve();
  #timer?: ReturnType<typeof setTimeout>;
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
    const opened = await this.nodes.send({ method: "POST", path: this.#path, query: { ...this.target, from }, signal });
    const offsets = opened.json<{ offsets: (number | null)[] }>(["offsets"]).offsets.map((offset) => offset ?? 0);
    offsets.forEach((offset, at) => this.#stored.set(Number(this.target.partition ?? at), offset));
    const start = wholeTopic(this.target) === undefined ? { from: offsets[0] } : { offsets: offsets.join(",") };

    try {
      for await (const line of feed<RecordLine>(this.nodes, "/v1/log", { ...query, ...start }, options)) {
        if (this.#error) throw this.#error;
        yield new StoredRecord(line);
        this.#handled.set(line.partition ?? 0, line.offset + 1);
        this.#scheduleCommit();
      }
      await this.#commit({ signal });
    } finally {
      this.#hasEnded = true;
      await this.#commit({ timeoutMs: CLEANUP_MS }).catch(() => undefined);
    }
  }

  #scheduleCommit(): void {
    const commit = () => void this.#commit({ timeoutMs: CLEANUP_MS }).catch(() => this.#maybeRetry());
    this.#timer ??= setTimeout(commit, COMMIT_MS);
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
      for (const [partition, offset] of [...this.#handled]) {
        while ((this.#stored.get(partition) ?? 0) < offset) {
          await this.#advance(partition, this.#sent.get(partition) ?? offset, limits);
        }
      }
    });

    this.#committing = committed.catch((error) => {
      if (error instanceof GravenError && !error.isTemporary) this.#error = error;
    });
    return committed;
  }

  async #advance(partition: number, offset: number, limits: Limits): Promise<void> {
    const query: Query = { ...this.target, expect: this.#stored.get(partition) ?? 0 };
    if ("topic" in query) query.partition = partition;

    this.#sent.set(partition, offset);
    await this.nodes.send({ method: "PUT", path: this.#path, query, body: String(offset), writes: true, ...limits });
    this.#sent.delete(partition);
    this.#stored.set(partition, offset);
  }
}
