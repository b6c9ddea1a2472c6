/**
 * The trims that precede a read of a topic or a prefix.
 *
 * One stream may be trimmed far beyond the first records of the others. A read from the start has
 * not missed those records. But it resumes by a log offset, and the node then cannot tell them from
 * records that were trimmed meanwhile. So the client has them reported before its first record,
 * and ignores the same reports later.
 */

import { hasCode } from "./errors.js";
import type { Query } from "./requests.js";

/** The fields with which a line names its partition or its stream. */
export type Member = { partition?: number; stream?: string };

export class EarlierTrims {
  readonly #original: Query;
  #isCollecting: boolean;
  /** The first offset of each such partition or stream. */
  readonly #firsts = new Map<number | string | undefined, number>();

  /** Changes `query` so that the node reports them. A read from offsets has missed them. */
  constructor(query: Query) {
    this.#original = { from: query.from, skip_trimmed: query.skip_trimmed };
    const isSet = query.prefix !== undefined || (query.topic !== undefined && (query.partition ?? null) === null);
    const start = String(query.from ?? "start");
    this.#isCollecting = isSet && !query.after && query.offsets === undefined && /^(start|-|@)/.test(start);
    if (this.#isCollecting) Object.assign(query, { from: start === "start" ? 0 : start, skip_trimmed: "true" });
  }

  /** Restores `query` if `error` may be from a node before 0.1.5, which refuses `skip_trimmed`. */
  withdrawFrom(query: Query, error: unknown): boolean {
    if (!this.#isCollecting || !hasCode(error, "usage")) return false;

    Object.assign(query, this.#original);
    this.#isCollecting = false;
    return true;
  }

  absorbs({ partition, stream, to }: Member & { to: number }): boolean {
    if (this.#isCollecting) this.#firsts.set(partition ?? stream, to);
    return this.#firsts.get(partition ?? stream) === to;
  }

  onPosition(): void {
    this.#isCollecting = false;
  }

  onRecord({ partition, stream }: Member): void {
    this.#isCollecting = false;
    this.#firsts.delete(partition ?? stream);
  }
}
