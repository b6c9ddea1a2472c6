/** Locks. The session is opened first, so that a claim can be repeated and keeps its place. */

import { abortable, CLEANUP_MS, within } from "./aborts.js";
import { GravenError } from "./errors.js";
import { Lease, WAIT_MS, waits } from "./leases.js";
import { checkOptions, duration, type Nodes, type Request, segment } from "./requests.js";

/** The leader holds a repeated claim for three seconds, even if the request asks for no wait. */
const CLAIM_ATTEMPT_MS = 4000;

export interface LockOptions {
  /** How long the lock outlives a holder that has died; 10 seconds by default. */
  ttl?: number;
  /** Fail with `conflict` after this time; no limit by default. */
  wait?: number;
  /** Ends the wait. */
  signal?: AbortSignal;
}

/** A lock that is held. Pass it to `append` or `Transaction.held` to fence writes. */
export class Held {
  /** A fencing token: it rises with each hold. */
  readonly fence: number;
  readonly #session: Session;

  private constructor({ session, fence }: Grant) {
    this.fence = fence;
    this.#session = session;
  }

  /** @internal */
  static async acquire(nodes: Nodes, name: string, options: LockOptions): Promise<Held> {
    checkOptions(options, ["ttl", "wait", "signal"]);
    return new Held(await new Claim(nodes, name, options).acquire());
  }

  /** Whether the session may have ended, so that another caller may have the lock. */
  get lost(): boolean {
    return this.#session.lease.isLost;
  }

  /** Releases the lock. Best effort: the session also expires by itself. */
  async release(): Promise<void> {
    await this.#session.end();
  }
}

interface Grant {
  session: Session;
  fence: number;
}

interface Claimed {
  session: number;
  fence?: number;
}

/** A session that is renewed until `end`. */
class Session {
  readonly lease: Lease;
  readonly #ending: Request;
  #ended?: Promise<boolean>;

  constructor(
    private readonly nodes: Nodes,
    readonly number: number,
    ttl: number,
    asked: number,
  ) {
    const path = `/v1/sessions/${number}`;
    this.#ending = { method: "DELETE", path, timeoutMs: ttl };
    this.lease = new Lease(nodes, ttl, { method: "PUT", path }, asked);
    this.lease.start();
  }

  /** Returns whether the cluster has confirmed the end. */
  end(): Promise<boolean> {
    if (!this.#ended) {
      this.lease.hasEnded = true;
      this.lease.stop();
      this.#ended = this.nodes.send(this.#ending).then(() => true, () => false);
    }
    return this.#ended;
  }
}

/** One caller's wait for a lock. */
class Claim {
  readonly #path: string;
  readonly #ttl: number;
  readonly #end: number;
  readonly #signal?: AbortSignal;
  #session?: Session;
  /** Whether a session that this caller could not end may hold the lock. */
  #hasOrphan = false;

  constructor(
    private readonly nodes: Nodes,
    private readonly name: string,
    { ttl = 10_000, wait = Infinity, signal }: LockOptions,
  ) {
    this.#path = `/v1/locks/${segment(name)}`;
    this.#ttl = ttl;
    this.#end = performance.now() + wait;
    this.#signal = signal;
  }

  async acquire(): Promise<Grant> {
    for (;;) {
      let grant;
      try {
        grant = await this.#claim();
        // The answer may be old. Only a renewal shows how long the session lasts.
        await abortable(grant.session.lease.renew(), this.#signal);
        return grant;
      } catch (error) {
        await this.#endSession();
        if (!(error instanceof GravenError)) throw error;

        if (!(grant || error.code === "session_expired") || performance.now() >= this.#end) {
          throw new GravenError(error.code, error.message, this.#hasOrphan ? "unknown" : "refused", error.details);
        }
      }
    }
  }

  async #endSession(): Promise<void> {
    if (this.#session && !(await within(CLEANUP_MS, this.#session.end()))) this.#hasOrphan = true;
    this.#session = undefined;
  }

  async #claim(): Promise<Grant> {
    const opening = { method: "POST", path: "/v1/sessions", query: { ttl: duration(this.#ttl) }, signal: this.#signal };
    const asked = performance.now();
    const opened = (await this.nodes.send(opening)).json<Claimed>(["session"]);
    const session = new Session(this.nodes, opened.session, this.#ttl, asked);
    this.#session = session;

    let isQueued = false;
    for (const waitMs of waits(this.#end - performance.now())) {
      const claiming = this.#send(session, waitMs);
      const claimed = await (isQueued && waitMs < WAIT_MS ? within(waitMs, claiming) : claiming);
      if (!claimed) break;
      if (claimed.fence !== undefined) return { session, fence: claimed.fence };
      isQueued = true;
    }
    throw this.#stillHeld();
  }

  async #send(session: Session, waitMs: number): Promise<Claimed> {
    const query = { session: session.number };
    const request = { method: "POST", path: this.#path, query, writes: true, waitMs, attemptMs: CLAIM_ATTEMPT_MS };
    return (await this.nodes.send({ ...request, signal: this.#signal })).json<Claimed>(["session"]);
  }

  #stillHeld(): GravenError {
    const holder = this.#hasOrphan ? "another caller, or by an attempt whose answer was lost" : "another caller";
    return new GravenError("conflict", `the lock "${this.name}" is held by ${holder}`);
  }
}
