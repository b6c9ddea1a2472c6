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

type Report = Member & { stream_id?: number; to: number };

export class KnownTrims {
  #isCollecting: boolean;
  /** The last report of each such partition or stream. */
  readonly #reports = new Map<number | string | undefined, Report>();

  /**
   * Changes `query` so that the node reports the earlier trims. A read from offsets or from a time
   * has missed them.
   */
  constructor(query: Query) {
    const start = String(query.from ?? "start");
    this.#isCollecting = isSet(query) && !query.after && query.offsets === undefined && /^(start|-)/.test(start);
    if (this.#isCollecting) Object.assign(query, { from: start === "start" ? 0 : start, skip_trimmed: "true" });
  }

  isNews(report: Report): boolean {
    const member = report.partition ?? report.stream;
    const last = this.#reports.get(member);
    const isKnown = this.#isCollecting || (last !== undefined && isSame(last, report));
    this.#reports.set(member, report);
    return !isKnown;
  }

  onPosition(): void {
    this.#isCollecting = false;
  }

  onRecord({ partition, stream }: Member): void {
    this.#isCollecting = false;
    this.#reports.delete(partition ?? stream);
  }
}

/** A later stream of the same name has another id. Nodes of 0.1.8 send none. */
function isSame(one: Report, other: Report): boolean {
  const hasIds = one.stream_id !== undefined && other.stream_id !== undefined;
  return one.to === other.to && (!hasIds || one.stream_id === other.stream_id);
}

/** Whether `query` reads a whole topic or a prefix. */
export function isSet(query: Query): boolean {
  return query.prefix !== undefined || (query.topic !== undefined && (query.partition ?? null) === null);
}
