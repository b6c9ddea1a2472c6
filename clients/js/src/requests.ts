/** Requests, and the choice of the node for each attempt. */

import { onAbort, sleep } from "./aborts.js";
import { type Address, parseAddress } from "./addresses.js";
import { AdmissionQueue, type Ticket } from "./admission.js";
import { GravenError, malformed, parseError } from "./errors.js";
import type { Exchange, Head, ResponseHeaders, Send } from "./exchanges.js";
import { toText } from "./records.js";
import { diagnose, SetupError, type SystemError } from "./setup.js";

/** A node gets this long to answer before the next one is tried. It doubles after each round. */
export const ATTEMPT_MS = 3000;
/** An attempt gets another millisecond for this many bytes of its body. */
const UPLOAD_BYTES_PER_MS = 256;
/** The pause before a retry begins here, and doubles up to the maximum. */
const PAUSE_MS = 20;
export const PAUSE_MAX_MS = 1000;
/** A client shows each warning once, and at most this many. */
const WARNINGS_MAX = 100;
/** Errors of Node.js that come before a request is sent. Browsers report no cause. */
const UNSENT = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$/;

export type Query = Record<string, string | number | boolean | null | undefined>;
export type Line = Record<string, unknown>;

/** A request that is safe to repeat at any node. */
export interface Request {
  method: string;
  path: string;
  query?: Query;
  body?: string;
  headers?: Record<string, string>;
  /** Whether a lost answer leaves the outcome unknown. */
  writes?: boolean;
  /** The lines of JSON that may have conditions. */
  conditions?: string[];
  /** How long the node may wait before it answers. Each attempt sends the rest as `wait`. */
  waitMs?: number;
  attemptMs?: number;
  /** Limits the client's timeout. */
  timeoutMs?: number;
  signal?: AbortSignal;
  /** Whether a caller still waits for the result. Otherwise the request is not retried. */
  isWanted?: () => boolean;
  /** The request's queue; by default `longPoll` with `waitMs`, and otherwise `call`. */
  kind?: keyof Nodes["queues"];
  /**
   * Whether this is a read or a list. A node without a leader holds it for longer than an attempt
   * lasts, so it ends with `unavailable` even if its last attempt has timed out.
   */
  isRead?: boolean;
  /** Throws if a successful response is not a node's answer to this request. */
  check?: (answer: Answer) => void;
}

/** A successful response with its whole body. */
export class Answer {
  constructor(
    readonly headers: ResponseHeaders,
    readonly bytes: Uint8Array,
    private readonly writes = false,
  ) {}

  /** Parses an object that must have one of `fields`. */
  json<T>(fields: string[]): T {
    return this.#parse<T>(toText(this.bytes), fields);
  }

  lines<T>(fields: string[]): T[] {
    return toText(this.bytes).split("\n").filter(Boolean).map((line) => this.#parse<T>(line, fields));
  }

  #parse<T>(text: string, fields: string[]): T {
    try {
      const parsed = JSON.parse(text) as object;
      if (fields.some((field) => field in parsed)) return parsed as T;
    } catch {
      // The text is not an object, which is reported like a missing field.
    }
    throw malformed(this.writes ? "unknown" : "refused");
  }
}

/** Throws a temporary error if a list of keys ends within a line, which `fetch` may not report. */
export function checkLastLine({ headers, bytes }: Answer): void {
  const isTorn = bytes.length > 0 && toText(bytes.subarray(-1)) !== "\n";
  if (isTorn && headers.has("graven-revision")) throw new GravenError("unavailable", "the response was cut off");
}

/** The addresses of a cluster, and the settings for its connections. */
export class Nodes {
  readonly addresses: Address[];
  /** The index of the node that gets the next request. It changes only after a failure. */
  current = 0;
  /** The latest attempt that has timed out, with the number of its request's failures so far. */
  lastTimeout?: { at: number; failures: number };
  /** A burst of one kind of request delays no other kind, and so costs no lease. */
  readonly queues = {
    call: new AdmissionQueue(),
    renewal: new AdmissionQueue(),
    longPoll: new AdmissionQueue(),
    follow: new AdmissionQueue(),
  };
  readonly #warnings = new Set<string>();

  constructor(
    urls: readonly string[],
    headers: Record<string, string>,
    readonly timeoutMs: number,
    readonly exchange: Send,
  ) {
    if (!urls.length) throw new GravenError("usage", "name at least one node, such as http://localhost:5472");
    this.addresses = urls.map((url) => parseAddress(url, headers));
  }

  warn(warning: string | null): void {
    if (!warning || this.#warnings.has(warning) || this.#warnings.size >= WARNINGS_MAX) return;
    this.#warnings.add(warning);
    console.warn(`graven: ${warning}`);
  }

  async send(request: Request, attempts = new Attempts(this, request)): Promise<Answer> {
    for (;;) {
      const connection = await attempts.next();
      try {
        const { headers } = await connection.open();
        const answer = new Answer(headers, await connection.readAll(), request.writes);
        request.check?.(answer);
        return answer;
      } catch (error) {
        connection.ticket.release();
        await attempts.onFailure(error);
      } finally {
        connection.close();
      }
    }
  }
}

/** The attempts of one request, until it succeeds, is refused for good, or its time is over. */
export class Attempts {
  #node: number;
  #began = 0;
  #waitEnd = 0;
  #deadline = 0;
  #failures = 0;
  #last?: GravenError;
  mayHaveHappened = false;
  /** By node. One node may be set up differently, so the request ends only when all are here. */
  readonly #setupErrors = new Map<number, SetupError>();

  constructor(
    private readonly nodes: Nodes,
    private readonly request: Request,
  ) {
    this.#node = nodes.current;
    this.restart();
  }

  /** Begins a new timeout. */
  restart(): void {
    const { timeoutMs = Infinity, waitMs = 0 } = this.request;
    this.#began = performance.now();
    this.#waitEnd = this.#began + waitMs;
    this.#deadline = this.#waitEnd + Math.min(this.nodes.timeoutMs, timeoutMs);
    this.#failures = 0;
    this.#last = undefined;
    this.#setupErrors.clear();
  }

  /** Waits until the next attempt may begin. Throws the last error if the time is over. */
  async next(): Promise<Connection> {
    const { kind, waitMs, signal } = this.request;
    const queue = this.nodes.queues[kind ?? (waitMs ? "longPoll" : "call")];
    const ticket = queue.newTicket();
    try {
      if (!queue.tryAdmit(ticket)) {
        const isAdmitted = await queue.wait(ticket, Math.max(this.#deadline - performance.now(), 0), signal);
        if (!isAdmitted || performance.now() >= this.#deadline) {
          throw this.#last ?? new GravenError("timeout", "the time was over while the request waited for earlier ones");
        }
        this.#onDequeued();
      }
      return this.#prepare(ticket);
    } catch (error) {
      ticket.release();
      throw error;
    }
  }

  #onDequeued(): void {
    // The earlier requests may have found a node silent meanwhile.
    this.#node = this.nodes.current;

    // After their timeout, skip to the next round, which has twice the time. Otherwise each part of
    // a burst would time out on the same slow handshakes.
    const { lastTimeout, addresses } = this.nodes;
    if (lastTimeout && lastTimeout.at > this.#began) {
      const rounds = Math.ceil(lastTimeout.failures / addresses.length);
      this.#failures = Math.max(this.#failures, rounds * addresses.length);
    }
  }

  #prepare(ticket: Ticket): Connection {
    const { path, query = {}, body = "", attemptMs = ATTEMPT_MS, signal } = this.request;
    signal?.throwIfAborted();
    const left = this.#deadline - performance.now();
    // A shorter attempt would time out, which turns a refusal into an unknown outcome.
    if (this.#last && left < Math.min(attemptMs, PAUSE_MAX_MS / 4)) throw this.#last;
    if (this.#last && this.request.isWanted?.() === false) throw this.#last;

    const rounds = Math.min(Math.floor(this.#failures / this.nodes.addresses.length), 4);
    const waitMs = Math.max(this.#waitEnd - performance.now(), 0);
    const patience = attemptMs * 2 ** rounds + body.length / UPLOAD_BYTES_PER_MS + waitMs;
    const search = searchOf(waitMs ? { ...query, wait: duration(waitMs) } : query);
    const limitMs = Math.min(patience, left);
    return new Connection(this.nodes, this.#address, path + search, this.request, limitMs, ticket);
  }

  /** Pauses before the next attempt. Throws if another attempt cannot help. */
  async onFailure(cause: unknown): Promise<void> {
    const { signal, writes, isRead } = this.request;
    signal?.throwIfAborted();
    const error = cause instanceof GravenError ? cause : this.#onTransportError(cause);
    this.mayHaveHappened ||= error.outcome === "unknown";
    const isUnknown = writes && this.mayHaveHappened && !this.#rulesOutAllAttempts(error);
    const Kind = error instanceof SetupError ? SetupError : GravenError;
    const code = isRead && error.code === "timeout" ? "unavailable" : error.code;
    this.#last = new Kind(code, error.message, isUnknown ? "unknown" : "refused", error.details);
    if (!error.isTemporary) throw this.#last;

    this.#failures += 1;
    if (error.code === "timeout") this.nodes.lastTimeout = { at: performance.now(), failures: this.#failures };

    const following = (this.#node + 1) % this.nodes.addresses.length;
    if (this.nodes.current === this.#node) this.nodes.current = following;
    this.#node = following;
    const pause = Math.min(PAUSE_MS * 2 ** (this.#failures - 1), PAUSE_MAX_MS) * (0.5 + Math.random() / 2);
    await sleep(Math.max(Math.min(pause, this.#deadline - performance.now()), 0), signal);
  }

  get #address(): Address {
    return this.nodes.addresses[this.#node] as Address;
  }

  #onTransportError(failure: unknown): GravenError {
    const { cause = failure } = Object(failure) as { cause?: unknown };
    const reported = Object(cause) as SystemError;
    const { code = "", syscall } = reported;
    let message = `${this.#address.url}: ${reported.message || code}`;
    if (code === "ERR_INVALID_CHAR") return new GravenError("usage", message);

    const error = diagnose(this.#address.url, reported);
    if (error) {
      this.#setupErrors.set(this.#node, error);
      const isEverywhere = this.#setupErrors.size === this.nodes.addresses.length;
      return isEverywhere ? error : new GravenError("unavailable", error.message, error.outcome);
    }

    // A node that is down must not hide why the others cannot be used.
    const [earlier] = this.#setupErrors.values();
    if (earlier) message += `; before that, ${earlier.message}`;

    const isUnsent = syscall === "connect" || UNSENT.test(code);
    return new GravenError("unavailable", message, isUnsent ? "refused" : "unknown");
  }

  /**
   * Whether a condition has failed that can never hold again. The leader looks for a stored attempt
   * before it checks conditions. So no attempt was stored, and a delayed one will fail too.
   */
  #rulesOutAllAttempts({ code, outcome, details }: GravenError): boolean {
    const text = this.request.conditions?.[Number(details.line ?? 1) - 1];
    if (outcome === "unknown" || code !== "conflict" || !text) return outcome === "refused" && code === "fenced";

    const line = JSON.parse(text) as Line;
    const isOvertaken = Number(details.next_offset) > Number(line.expect);
    const isChanged = "revision" in details && Number(line.if) > 0;
    return isOvertaken || isChanged || ("hold" in line && "offsets" in details);
  }
}

/** One attempt. Each wait for the node is limited; time that the caller spends does not count. */
export class Connection {
  readonly #unsubscribe: () => void;
  #exchange?: Exchange;
  /** Ends the current wait with an error. */
  #interrupt?: (reason: unknown) => void;
  #hasEnded = false;

  constructor(
    private readonly nodes: Nodes,
    private readonly address: Address,
    private readonly target: string,
    private readonly request: Request,
    private readonly patienceMs: number,
    /** Released by `close` at the latest. */
    readonly ticket: Ticket,
  ) {
    this.#unsubscribe = onAbort(request.signal, () => this.#abort(request.signal?.reason));
  }

  /** Sends the request. Throws unless the status is a success. */
  async open(): Promise<Head> {
    const { method, body, waitMs } = this.request;
    const headers = { ...this.address.headers, ...this.request.headers };
    const onConnected = () => {
      // Idle workers must not keep further workers waiting.
      if (waitMs) this.ticket.release();
    };

    this.#exchange = this.nodes.exchange(this.address.url + this.target, { method, headers, body, onConnected });
    const response = await this.#within(this.patienceMs, this.#exchange.head);
    this.nodes.warn(response.headers.get("graven-warning"));
    if (response.status >= 200 && response.status < 300) return response;

    const text = toText(await this.readAll());
    let error;
    try {
      error = parseError(text);
    } catch {
      // A proxy has answered, or a node that could not parse the request.
      const code = [429, 502, 503, 504].includes(response.status) ? "unavailable" : "internal";
      const message = `${new URL(this.address.url).host}: HTTP ${response.status} ${text.slice(0, 200)}`;
      error = new GravenError(code, message, "unknown");
    }
    throw error;
  }

  /** The next piece of the body; `undefined` at its end. */
  async read(patienceMs = this.patienceMs): Promise<Uint8Array | undefined> {
    const chunk = this.#exchange && (await this.#within(patienceMs, this.#exchange.read()));
    this.#hasEnded = !chunk;
    return chunk;
  }

  async readAll(): Promise<Uint8Array> {
    const chunks = [];
    for (let chunk; (chunk = await this.read()); ) chunks.push(chunk);
    const bytes = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
    let at = 0;
    for (const chunk of chunks) {
      bytes.set(chunk, at);
      at += chunk.length;
    }
    return bytes;
  }

  close(): void {
    this.#unsubscribe();
    this.ticket.release();
    if (!this.#hasEnded) this.#exchange?.abort();
  }

  #abort(reason: unknown): void {
    this.#interrupt?.(reason);
    this.#exchange?.abort();
  }

  async #within<T>(ms: number, waiting: Promise<T>): Promise<T> {
    const { signal } = this.request;
    const timer = setTimeout(() => {
      this.#abort(new GravenError("timeout", `${this.address.url}: no answer in time`, "unknown"));
    }, ms);

    try {
      return await new Promise((resolve, reject) => {
        this.#interrupt = reject;
        waiting.then(resolve, reject);
        if (signal?.aborted) this.#abort(signal.reason);
      });
    } finally {
      clearTimeout(timer);
    }
  }
}

/** Encodes the parameters that have a value, with a leading `?`. */
function searchOf(query: Query): string {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== null) search.append(name, String(value));
  }
  const text = search.toString();
  return text && `?${text}`;
}

/** Encodes a name for the path of a URL. */
export function segment(name: string): string {
  // A URL resolves these two in its path, however they are encoded.
  if (["", ".", ".."].includes(name)) throw new GravenError("usage", `"${name}" cannot be a name in a URL`);
  if (/\p{Surrogate}/u.test(name)) throw new GravenError("usage", "the name is not valid Unicode");
  return encodeURIComponent(name);
}

export function duration(ms: number | undefined): string | undefined {
  return ms === undefined ? undefined : `${Math.ceil(ms)}ms`;
}

export function delayText(ms: number | undefined): string | undefined {
  if (ms !== undefined && Math.ceil(ms) < 0) throw new GravenError("usage", `delay is ${ms} ms, it cannot be negative`);
  return duration(ms);
}

export function position(start: number | string | Date | undefined): number | string | undefined {
  return start instanceof Date ? `@${start.toISOString()}` : start;
}

export function randomId(): string {
  // `randomUUID` is missing in pages that are served without TLS.
  return Array.from(crypto.getRandomValues(new Uint32Array(4)), (part) => part.toString(36)).join("-");
}

/** Refuses unknown options. Ignoring a misspelt condition would make a write that it rules out. */
export function checkOptions(options: object, known: string[]): void {
  const unknown = typeof options === "object" ? Object.keys(options).find((name) => !known.includes(name)) : options;
  if (unknown !== undefined) throw new TypeError(`"${unknown}" is none of the options ${known.join(", ")}`);

  // A signal of another realm or of a polyfill is no instance of `AbortSignal`.
  const { signal } = Object(options) as { signal?: Partial<AbortSignal> };
  if (signal && typeof signal.throwIfAborted !== "function") {
    throw new TypeError("`signal` must be an AbortSignal, such as `controller.signal`");
  }
}
