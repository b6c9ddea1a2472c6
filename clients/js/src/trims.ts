/**
 * The trims that a read has been told of, which are no news after a reconnection.
 *
 * One stream of a topic or a prefix may be trimmed far beyond the first records of the others. A
 * read from the start has not missed those records. But it resumes by a log offset, and the node
 * then cannot tell them from records that were trimmed meanwhile. So the client has them reported
 * before its first record, and ignores the same reports later.
 */

import type { Query } from "./requests.js";

/** The fields with which a line names its partition or its stream. */
export type Member = { partition?: number; stream?: string };

export class KnownTrims {
  #isCollecting: boolean;
  /** The first offset of each such partition or stream. */
  readonly #firsts = new Map<number | string | undefined, number>();

  /**
   * Changes `query` so that the node reports the earlier trims. A read from offsets or from a time
   * has missed them.
   */
  constructor(query: Query) {
    const start = String(query.from ?? "start");
    this.#isCollecting = isSet(query) && !query.after && query.offsets === undefined && /^(start|-)/.test(start);
    if (this.#isCollecting) Object.assign(query, { from: start === "start" ? 0 : start, skip_trimmed: "true" });
  }

  isNews({ partition, stream, to }: Member & { to: number }): boolean {
    const isKnown = this.#isCollecting || this.#firsts.get(partition ?? stream) === to;
    this.#firsts.set(partition ?? stream, to);
    return !isKnown;
  }

  onPosition(): void {
    this.#isCollecting = false;
  }

  onRecord({ partition, stream }: Member): void {
    this.#isCollecting = false;
    this.#firsts.delete(partition ?? stream);
  }
}

/** Whether `query` reads a whole topic or a prefix. */
export function isSet(query: Query): boolean {
  return query.prefix !== undefined || (query.topic !== undefined && (query.partition ?? null) === null);
}
