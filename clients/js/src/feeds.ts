/** Long responses with records or changes of keys, which resume at any node. */

import { GravenError, parseError } from "./errors.js";
import { Attempts, type Connection, type Nodes, type Query } from "./requests.js";

/** An idle node sends a comment every 15 seconds, so a longer silence is a dead connection. */
const SILENCE_MS = 20_000;
/** A response that has lasted this long has worked. Its failure begins a new timeout. */
const HEALTHY_MS = 2000;

interface Item {
  id?: string;
  log_offset?: number;
  trimmed?: Record<string, unknown>;
}

/** Yields the JSON of each item. Changes `query` to the position at which the read resumes. */
export async function* feed<T>(nodes: Nodes, path: string, query: Query, signal?: AbortSignal): AsyncGenerator<T> {
  const attempts = new Attempts(nodes, { method: "GET", path, query, signal });
  const hasEvents = query.live !== undefined || "watch" in query;
  for (;;) {
    const connection = attempts.next();
    let opened = Infinity;
    let hasItems = false;
    let failure: unknown = new GravenError("unavailable", "the node has ended the response");
    try {
      if ((await connection.open()).status === 204) return;
      opened = performance.now();
      for await (const { id, data } of hasEvents ? events(connection) : plainItems(connection)) {
        if (data !== undefined) {
          hasItems = true;
          signal?.throwIfAborted();
          yield onItem(query, data, id) as T;
        } else if (id !== undefined && !query.after) {
          query.lastEventId = id;
        }
      }
      if (!hasEvents) return;
    } catch (error) {
      failure = error;
    } finally {
      connection.close();
    }
    if (hasItems || performance.now() - opened > HEALTHY_MS) attempts.restart();
    await attempts.onFailure(failure);
  }
}

function onItem(query: Query, data: string, eventId: string | undefined): Item {
  let item;
  try {
    item = JSON.parse(data) as Item;
  } catch {
    throw new GravenError("internal", "the response is not that of a graven node");
  }
  if (item.trimmed) {
    throw new GravenError("trimmed", "records were trimmed before they were read", "refused", item.trimmed);
  }
  if (item.log_offset !== undefined && eventId === undefined) {
    query.from = item.log_offset + 1;
  } else if (item.log_offset !== undefined || "watch" in query) {
    query.lastEventId = eventId;
  } else {
    // With the record's id, the node notices a stream that was dropped or restored meanwhile.
    Object.assign(query, { from: undefined, lastEventId: undefined, after: item.id });
  }
  return item;
}

type Event = Record<string, string | undefined>;

async function* events(connection: Connection): AsyncGenerator<Event> {
  let event: Event = {};
  for await (const line of lines(connection)) {
    // A temporary error is a comment in a response with status 200.
    if (line.startsWith(": {")) throw parseError(line.slice(2));
    if (line) {
      const colon = line.indexOf(":");
      event[line.slice(0, colon)] = line.slice(colon + 2);
    } else {
      yield event;
      event = {};
    }
  }
}

async function* plainItems(connection: Connection): AsyncGenerator<Event> {
  for await (const data of lines(connection)) yield { data };
}

async function* lines(connection: Connection): AsyncGenerator<string> {
  const decoder = new TextDecoder();
  let rest = "";
  for (let chunk; (chunk = await connection.read(SILENCE_MS)); ) {
    const parts = decoder.decode(chunk, { stream: true }).split("\n");
    parts[0] = rest + parts[0];
    rest = parts.pop() ?? "";
    yield* parts;
  }
}
