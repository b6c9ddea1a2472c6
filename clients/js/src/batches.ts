/** Gathers the items of an iterator into lists. */

import { within } from "./aborts.js";

/** A batch waits this long for more items. That fills it from a backlog, and hardly delays one. */
const BATCH_WAIT_MS = 20;

export class Batches<Line, Item> {
  /** The pull that the previous batch has ended with, because it was late, failed or the last. */
  #pending?: Promise<IteratorResult<Line, void>>;

  /** `convert` is called for each line at once, before the next one is pulled. */
  constructor(
    private readonly lines: AsyncIterator<Line, void>,
    private readonly size: number,
    private readonly convert: (line: Line) => Item,
  ) {}

  /** Waits for one item, and adds those that arrive in time. An error follows the earlier items. */
  async next(): Promise<IteratorResult<Item[], void>> {
    const first = await (this.#pending ?? this.lines.next());
    this.#pending = undefined;
    if (first.done) return first;

    const batch = { items: [this.convert(first.value)], isOpen: true };
    // The next call throws the error again.
    const filled = this.#fill(batch).catch(() => undefined);
    await within(BATCH_WAIT_MS, filled);
    batch.isOpen = false;
    return { value: batch.items };
  }

  async #fill(batch: { items: Item[]; isOpen: boolean }): Promise<void> {
    while (batch.items.length < this.size) {
      this.#pending = this.lines.next();
      const line = await this.#pending;
      if (line.done || !batch.isOpen) return;

      this.#pending = undefined;
      batch.items.push(this.convert(line.value));
    }
  }
}
