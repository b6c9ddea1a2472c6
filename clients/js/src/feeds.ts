/** Long responses with records or changes of keys, which resume at any node. */

import { yieldToEventLoop } from "./aborts.js";
import { GravenError, hasCode, malformed, parseError } from "./errors.js";
import type { ResponseHeaders } from "./exchanges.js";
import { outlastOutages } from "./outages.js";
import { Attempts, type Nodes, position, type Query } from "./requests.js";
import { TombstoneCheck } from "./tombstones.js";
import { isSet, KnownTrims, type Member } from "./trims.js";

/** An idle node sends a comment about every 5 seconds, so longer silence is a dead connection. */
const SILENCE_MS = 9000;
/** A read that does not follow has no comments. Its limit doubles at each timeout, up to this. */
const SILENCE_MAX_MS = 72_000;
/** A response that has lasted this long has worked. Its failure begins a new timeout. */
const HEALTHY_MS = 2000;
/** How often a confirmed end may move because compaction has passed it. */
const MOVES_MAX = 3;
/**
 * A loop over buffered items yields to the event loop after this time. Its body may never do so,
 * which would starve the renewal of leases, and aborts.
 */
export const BUSY_MAX_MS = 50;

export interface FeedOptions {
  signal?: AbortSignal;
  strict?: boolean;
  skipTrimmed?: boolean | ((skipped: GravenError) => void);
  /** Whether an outage that lasts longer than the timeout is waited out. */
  outlastsOutages?: boolean;
  /** Called for trimmed records that the query skips, after all earlier items were consumed. */
  onSkipped?: (trimmed: Trimmed) => void;
}

/** The function that tells the program of a loss that it has accepted. */
export function reporter({ skipTrimmed }: FeedOptions): (skipped: GravenError) => void {
  return typeof skipTrimmed === "function" ? skipTrimmed : warn;
}

/** Unread records before the offset `to` were trimmed. */
export type Trimmed = { to: number; partition?: number };

interface Item extends Member {
  id?: string;
  timestamp?: number;
  log_offset?: number;
  trimmed?: Trimmed & { gap?: boolean };
}

type Feed<T> = AsyncGenerator<T, void>;

/** Yields the JSON of each item. Changes `query` to the position at which the read resumes. */
export async function* feed<T>(nodes: Nodes, path: string, query: Query, options: FeedOptions): Feed<T> {
  const { signal, strict, skipTrimmed } = options;
  const report = reporter(options);
  const tombstones = new TombstoneCheck(query, strict);
  const hasEvents = query.live !== undefined || "watch" in query;
  const kind = hasEvents ? "follow" : "call";
  const attempts = new Attempts(nodes, { method: "GET", path, query, signal, kind, isRead: true });
  const trims = new KnownTrims(query);
  let hasBegun = false;
  let isReporting = false;
  let silenceMs = SILENCE_MS;
  let source: string | undefined;
  let isConfirmingEnd = false;
  let moves = 0;
  let busySince = performance.now();

  const skip = (skipped: GravenError) => {
    isReporting = true;
    report(skipped);
    isReporting = false;
  };

  const connect = () => attempts.next();
  const restart = () => attempts.restart();

  for (;;) {
    const connection = await (options.outlastsOutages ? outlastOutages(connect, signal, restart) : connect());
    let opened = Infinity;
    let hasItems = false;
    let failure: unknown = new GravenError("unavailable", "the node has ended the response");
    try {
      const { status, headers } = await connection.open();
      // The body may last for any time.
      connection.ticket.release();
      if (status === 204) return;
      source = checkedSource(source, headers);
      // An event stream has status 200 even if it only tells of an outage.
      hasBegun ||= !hasEvents;
      const skipped = tombstones.onResponse(headers);
      if (skipped) skip(skipped);
      opened = performance.now();

      const parser = new Parser(hasEvents);
      for (let chunk; (chunk = await connection.read(silenceMs)); ) {
        for (const { id, data } of parser.receive(chunk)) {
          hasBegun ||= id !== undefined;
          if (data === undefined) {
            if (id !== undefined && mayResumeAt(id, query)) {
              query.lastEventId = id;
              trims.onPosition();
            }
            continue;
          }

          const item = parseItem(data);
          // Nodes of 0.1.8 report the gaps that streams leave in the log.
          if (item.trimmed?.gap) continue;
          if (item.trimmed) {
            if (!trims.isNews(item.trimmed)) continue;
            if (!skipTrimmed) throw missed(item.trimmed);
            skip(missed(item.trimmed));
            options.onSkipped?.(item.trimmed);
            continue;
          }

          hasItems = true;
          tombstones.onRecord();
          trims.onRecord(item);
          signal?.throwIfAborted();
          yield onItem(query, item, id) as T;

          if (performance.now() - busySince > BUSY_MAX_MS) {
            await yieldToEventLoop();
            busySince = performance.now();
          }
        }
      }

      if (!hasEvents && !parser.isWithinLine) {
        if (!isConfirmingEnd && !mayHideCut(headers)) return;

        // A node does not move an explicit end, so this client does.
        if (isConfirmingEnd && !hasItems) {
          const compactedEnd = Number(headers.get("graven-compacted-end"));
          if (compactedEnd <= (typeof query.until === "number" ? query.until : 0)) return;
          if (++moves > MOVES_MAX) throw overtaken(compactedEnd);
          query.until = compactedEnd;
        }

        // Asks for the rest. The time limit lets the read of a busy stream end.
        isConfirmingEnd = true;
        query.until ??= position(timeAfter(headers));
        attempts.restart();
        continue;
      }
    } catch (error) {
      // An exception of the caller's function is no failure of the connection.
      if (isReporting) throw error;
      failure = error;
    } finally {
      connection.close();
    }

    if (tombstones.skips(failure)) continue;
    // The stream has become a topic since the last response.
    if (hasBegun && hasCode(failure, "usage") && "partitions" in failure.details) {
      throw new GravenError("conflict", failure.message, "refused", failure.details);
    }

    const wasSlow = !hasEvents && opened < Infinity && hasCode(failure, "timeout");
    if (wasSlow) silenceMs = Math.min(2 * silenceMs, SILENCE_MAX_MS);
    if (hasItems || performance.now() - opened > HEALTHY_MS) attempts.restart();
    await attempts.onFailure(failure);
  }
}

function warn({ message, details }: GravenError): void {
  console.warn(`graven: ${message}: ${JSON.stringify(details)}`);
}

function overtaken(end: number): GravenError {
  const message = "compaction has overtaken the read again and again, so keys may be missing";
  return new GravenError("conflict", message, "refused", { compacted_end: end });
}

/** Whether `fetch` of Node.js would take a broken connection for the end of this body. */
export function mayHideCut(headers: ResponseHeaders): boolean {
  return /\bclose\b/i.test(headers.get("connection") ?? "") && !headers.has("content-length");
}

/** A time just after the start of a response, whose `Date` is rounded down to seconds. */
function timeAfter(headers: ResponseHeaders): Date {
  return new Date((Date.parse(headers.get("date") ?? "") || Date.now()) + 1000);
}

function checkedSource(known: string | undefined, headers: ResponseHeaders): string | undefined {
  const source = headers.get("graven-source") ?? known;
  if (known === undefined || source === known) return source;
  throw new GravenError("conflict", "the topic was dropped, or the cluster restored, during the read");
}

function parseItem(data: string): Item {
  try {
    return JSON.parse(data) as Item;
  } catch {
    throw malformed();
  }
}

function missed(trimmed: Trimmed): GravenError {
  return new GravenError("trimmed", "records were trimmed before they were read", "refused", trimmed);
}

/**
 * Whether the id of an event without data becomes the start of the next response. It overrides
 * `after` only if it has passed missing records and is more than a bare offset, with which the node
 * would not notice a drop or a restore. In a topic or a prefix it passes the records of other
 * streams, whose loss in a restore must not fail the read.
 */
function mayResumeAt(id: string, query: Query): boolean {
  const { after } = query;
  return !after || (id.includes("@") && !isSet(query) && parseInt(id) > parseInt(String(after)));
}

function onItem(query: Query, item: Item, eventId: string | undefined): Item {
  // A resumed read of the last records does not go on to newer ones.
  if (eventId === undefined && String(query.from).startsWith("-")) query.count = -Number(query.from);
  if (typeof query.count === "number") query.count -= 1;

  if ("watch" in query) {
    query.lastEventId = eventId;
  } else {
    // With the record's position, the node notices a drop or a restore.
    const after = item.log_offset === undefined ? item.id : `${item.log_offset}-${item.timestamp}`;
    Object.assign(query, { from: undefined, lastEventId: undefined, after });
  }
  return item;
}

type Event = Record<string, string | undefined>;

/** Divides a body into server-sent events, or into lines. */
class Parser {
  readonly #decoder = new TextDecoder();
  #rest = "";
  #event: Event = {};

  constructor(private readonly hasEvents: boolean) {}

  get isWithinLine(): boolean {
    return this.#rest !== "";
  }

  *receive(chunk: Uint8Array): Generator<Event> {
    const lines = this.#decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = this.#rest + lines[0];
    this.#rest = lines.pop() ?? "";

    for (const line of lines) {
      if (!this.hasEvents) {
        yield { data: line };
      } else if (line.startsWith(": {")) {
        // A temporary error is a comment in a response with status 200.
        throw parseError(line.slice(2));
      } else if (line) {
        const colon = line.indexOf(":");
        this.#event[line.slice(0, colon)] = line.slice(colon + 2);
      } else {
        yield this.#event;
        this.#event = {};
      }
    }
  }
}
