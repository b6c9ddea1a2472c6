/** The queue of writes. It merges appends that wait for the same target. */

import { type Abortable, abortable } from "./aborts.js";
import { GravenError } from "./errors.js";
import type { Answer, Nodes, Query, Request } from "./requests.js";
import { SESSION_BYTES_MAX, Sessions, tooLate } from "./sessions.js";
import { failsEveryRequest } from "./setup.js";
import type { Committed, Offsets } from "./transactions.js";

/** The requests in flight, and so the sessions, of one client. */
const REQUESTS_MAX = 16;
/** The client remembers the partition counts of at most this many topics. */
const TOPICS_MAX = 4096;
/** A merged request stays small, because its time limit grows with its size. */
const MERGED_BYTES_MAX = SESSION_BYTES_MAX / 2;
/** The answer to a write has one of these fields. */
const CONFIRMATIONS = ["first", "partitions", "scheduled", "streams", "repeated"];

export interface WriteOptions extends Abortable {
  /** The same call with this key, from any process, is stored once within five minutes. */
  idempotencyKey?: string;
}

/** The result of an append. */
export interface Ack {
  /** `null` if the records were scheduled, or went to several partitions. */
  first: number | null;
  last: number | null;
  partitions: Record<number, Offsets>;
  scheduled: number;
}

type Part = Offsets & { partition: number };

interface Written extends Partial<Part>, Partial<Committed> {
  partitions?: Part[];
  placements?: number[];
  partition_count?: number;
  scheduled?: number;
}

/** Writes of one lane are merged, and have one request in flight. */
type Lane = string | symbol;

interface Write {
  request: Request;
  options: WriteOptions;
  body: string;
  lineCount: number;
  deadline: number;
  resolve(answer: Written): void;
  reject(error: unknown): void;
}

export class Writer {
  readonly #sessions: Sessions;
  /** The batches of each lane, oldest first. */
  readonly #waiting = new Map<Lane, { writes: Write[]; size: number }[]>();
  readonly #busy = new Set<Lane>();
  readonly #partitionCounts = new Map<unknown, number>();

  constructor(readonly nodes: Nodes) {
    this.#sessions = new Sessions(nodes);
  }

  async append(target: Query, terms: Query, lines: string[], options: WriteOptions): Promise<Ack> {
    const isPlain = options.idempotencyKey === undefined && Object.values(terms).every((term) => term === undefined);
    const merges = isPlain && lines.length > 0;
    const query = { format: "json", ...target, ...(isPlain ? undefined : terms) };
    const request = { method: "POST", path: "/v1/log", query, conditions: isPlain ? [] : [JSON.stringify(terms)] };

    const answer = await this.#submit(merges ? JSON.stringify(target) : Symbol(), request, lines, options);
    const { first = null, last = null, partitions = [], scheduled = 0 } = answer;
    const byNumber = Object.fromEntries(partitions.map(({ partition, ...offsets }) => [partition, offsets]));
    return { first, last, partitions: byNumber, scheduled };
  }

  async commit(lines: string[], options: WriteOptions = {}): Promise<Committed> {
    const request = { method: "POST", path: "/v1/transactions", conditions: [...lines] };
    const { streams = {}, revision = 0, repeated = false } = await this.#submit(Symbol(), request, lines, options);
    return { streams, revision, repeated };
  }

  #submit(lane: Lane, request: Request, lines: string[], { idempotencyKey, signal }: WriteOptions): Promise<Written> {
    signal?.throwIfAborted();
    const isKey = typeof idempotencyKey === "string" && /^[!-~]([ -~]{0,126}[!-~])?$/.test(idempotencyKey);
    if (idempotencyKey !== undefined && !isKey) {
      const message = "an idempotency key has 1 to 128 printable ASCII characters, and no space at an end";
      throw new GravenError("usage", message);
    }

    const options = { idempotencyKey, signal };
    const body = lines.join("\n");
    const deadline = performance.now() + this.nodes.timeoutMs;
    const written = new Promise<Written>((resolve, reject) => {
      this.#enqueue(lane, { request, options, body, lineCount: lines.length, deadline, resolve, reject });
    });
    return signal ? abortable(written, signal) : written;
  }

  #enqueue(lane: Lane, write: Write): void {
    const batches = this.#waiting.get(lane) ?? [];
    const batch = batches.at(-1);
    const size = write.body.length + 1;
    if (batch && batch.size + size <= MERGED_BYTES_MAX) {
      batch.writes.push(write);
      batch.size += size;
      return;
    }

    batches.push({ writes: [write], size });
    this.#waiting.set(lane, batches);
    // Lets the other appends of this turn join the batch.
    queueMicrotask(() => this.#dispatch());
  }

  /** Sends a batch of each free lane, beginning with the lane that has waited longest. */
  #dispatch(): void {
    for (const [lane, batches] of this.#waiting) {
      if (this.#busy.size >= REQUESTS_MAX) return;
      if (this.#busy.has(lane)) continue;

      const writes = batches.shift()?.writes ?? [];
      this.#waiting.delete(lane);
      if (batches.length) this.#waiting.set(lane, batches);

      this.#busy.add(lane);
      void this.#storeBatch(writes).then(() => {
        this.#busy.delete(lane);
        this.#dispatch();
      });
    }
  }

  /**
   * The first append to a topic goes alone, to learn the partition count. Without that count, the
   * answer to a retry could not be divided among merged appends.
   */
  async #storeBatch(writes: Write[]): Promise<void> {
    const topic = wholeTopic(writes[0]?.request.query ?? {});
    if (topic === undefined || this.#partitionCounts.has(topic)) return this.#store(writes);

    await this.#store(writes.slice(0, 1));
    await this.#store(writes.slice(1));
  }

  async #store(writes: Write[]): Promise<void> {
    const now = performance.now();
    for (const write of writes) if (write.deadline <= now) write.reject(tooLate());
    const batch = writes.filter((write) => write.deadline > now && isWanted(write));

    try {
      (await this.#send(batch)).forEach((answer, at) => batch[at]?.resolve(answer));
    } catch (error) {
      const isRefusal = error instanceof GravenError && error.outcome === "refused" && !error.isTemporary;
      if (batch.length > 1 && isRefusal && !failsEveryRequest(error)) {
        // One caller's bad record must not fail the others.
        await this.#store(batch.slice(0, batch.length >> 1));
        await this.#store(batch.slice(batch.length >> 1));
      } else {
        for (const write of batch) write.reject(error);
      }
    }
  }

  async #send(batch: Write[]): Promise<Written[]> {
    const last = batch.at(-1);
    if (!last) return [];

    const { method, path, query, conditions } = last.request;
    const request = {
      method,
      path,
      query,
      conditions,
      body: batch.map((write) => write.body).join("\n"),
      headers: { "content-type": "application/x-ndjson" },
      writes: true,
      isWanted: () => batch.some(isWanted),
      check: (answer: Answer) => void answer.json(CONFIRMATIONS),
    };
    const topic = wholeTopic(request.query ?? {});
    const countBefore = this.#partitionCounts.get(topic);

    const key = last.options.idempotencyKey;
    let stored = key === undefined ? await this.#sessions.send(request, last.deadline) : undefined;
    if (!stored && topic !== undefined && batch.length > 1) {
      throw new GravenError("usage", "without a session, appends to a topic must be sent one by one");
    }
    stored ??= await this.#sessions.sendWithKey(request, last.deadline, key);

    const answer = stored.answer.json<Written>(CONFIRMATIONS);
    if (answer.partition_count !== undefined) {
      if (this.#partitionCounts.size >= TOPICS_MAX) this.#partitionCounts.clear();
      this.#partitionCounts.set(topic, answer.partition_count);
    }

    if (batch.length === 1) return [answer];
    // In these cases the records are stored, but the answer does not tell whose are where.
    const hasGrown = stored.mayBeRepeated && answer.partition_count !== countBefore;
    if (answer.repeated || hasGrown) return batch.map(() => ({}));
    return split(answer, batch.map((write) => write.lineCount));
  }
}

/** Divides the answer to a merged append among calls with `counts` records. */
function split({ first = 0, partition = 0, partitions, placements }: Written, counts: number[]): Written[] {
  let position = 0;
  if (!partitions) {
    return counts.map((count) => {
      const start = first + position;
      position += count;
      return { first: start, last: start + count - 1 };
    });
  }

  const nextOffsets = new Map(partitions.map((part) => [part.partition, part.first]));
  return counts.map((count) => {
    const parts = new Map<number, Part>();
    for (const end = position + count; position < end; position++) {
      const number = placements?.[position] ?? partition;
      const offset = nextOffsets.get(number) ?? 0;
      nextOffsets.set(number, offset + 1);
      parts.set(number, { partition: number, first: parts.get(number)?.first ?? offset, last: offset });
    }

    const own = [...parts.values()];
    return { partitions: own, ...(own.length === 1 ? own[0] : undefined) };
  });
}

function isWanted(write: Write): boolean {
  return !write.options.signal?.aborted;
}

/** The name of the topic, unless the target is something else or only one of its partitions. */
export function wholeTopic({ topic, partition }: Query): Query[string] {
  return partition === undefined || partition === null ? topic : undefined;
}
