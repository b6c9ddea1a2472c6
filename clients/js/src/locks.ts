import { GravenError } from "./errors.js";
import { Lease, waits } from "./leases.js";
import { checkOptions, duration, type Nodes, type Request, segment } from "./requests.js";

/** The longest wait of one request. The next request joins the end of the lock's queue. */
const WAIT_MS = 60_000;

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
  readonly #nodes: Nodes;
  readonly #lease: Lease;
  #release?: Request;

  private constructor(nodes: Nodes, ttl: number, { session, fence }: { session: number; fence: number }) {
    const path = `/v1/sessions/${session}`;
    this.fence = fence;
    this.#nodes = nodes;
    this.#lease = new Lease(nodes, ttl, { method: "PUT", path });
    this.#release = { method: "DELETE", path, timeoutMs: ttl };
  }

  /** @internal */
  static async acquire(nodes: Nodes, name: string, options: LockOptions): Promise<Held> {
    checkOptions(options, ["ttl", "wait", "signal"]);
    const { ttl = 10_000, wait = Infinity, signal } = options;
    const path = `/v1/locks/${segment(name)}`;
    let failure: unknown;
    for (const waitMs of waits(wait, WAIT_MS)) {
      let held;
      try {
        const claim = { method: "POST", path, query: { ttl: duration(ttl) }, waitMs, signal };
        held = new Held(nodes, ttl, (await nodes.send(claim)).json());
        // The answer may be old. Only a renewal shows how long the session lasts.
        await held.#lease.renew();
        held.#lease.start();
        return held;
      } catch (error) {
        if (!held && !(error instanceof GravenError && error.code === "conflict")) throw error;
        failure = held ? error : new GravenError("conflict", `the lock "${name}" is held by another caller`);
      }
    }
    throw failure;
  }

  /** Whether the session may have ended, so that another caller may have the lock. */
  get lost(): boolean {
    return this.#lease.isLost;
  }

  /** Releases the lock. Best effort: the session also expires by itself. */
  async release(): Promise<void> {
    const request = this.#release;
    if (!request) return;
    this.#release = undefined;
    this.#lease.hasEnded = true;
    this.#lease.stop();
    await this.#nodes.send(request).catch(() => undefined);
  }
}
