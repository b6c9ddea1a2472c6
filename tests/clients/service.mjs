// The busy service of service.py, on one JavaScript client: service.mjs MODULE URL...

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once, setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const { Client, GravenError, Transaction } = await import(process.argv[2]);

const IS_LONG = process.env.GRAVEN_LONG === "1";
const NAME = "service-js";
const CALLERS = 120;
const WAITERS = 70;
const WORKERS = 10;
const THINK_MS = 4000;
const PATIENCE_MS = 60_000;
const LOOP_PAUSE_MS = IS_LONG ? 3500 : 500;
const LOCK_TTL_MS = 40_000;
const EXTREMES = [-1, 2 ** 63, 2 ** 64, 1e300, Infinity, -Infinity, NaN];
const END = "end";

const client = new Client(process.argv.slice(3), { timeout: PATIENCE_MS });
const stream = (name) => client.stream(`${NAME}/${name}`);
const events = stream("events");
/** The offsets of the acknowledged records of `events`, by their text. */
const acknowledged = new Map();
const abandoned = [];
const ending = new AbortController();
setMaxListeners(0, ending.signal);

// Node.js warns of timers that overflow, and of listeners that leak.
process.on("warning", assert.ifError);

const times = (count, make) => Array.from({ length: count }, (_, number) => make(number));
const goesOnAfter = (ms) => sleep(ms, true, { signal: ending.signal }).catch(() => false);

/** Random numbers from 0 to 1, which `GRAVEN_SEED` repeats. */
function dice(name) {
  let count = 0;
  const digest = () => createHash("sha256").update(`${process.env.GRAVEN_SEED}-${name}-${count++}`).digest();
  return () => digest().readUInt32BE() / 2 ** 32;
}

async function texts(items) {
  const seen = [];
  for await (const { text } of items) {
    if (text === END) break;
    seen.push(text);
  }
  return seen;
}

/** The error of a call that no retry can help. */
async function refusal(call) {
  try {
    await call();
  } catch (error) {
    if (error instanceof GravenError && !error.isTemporary) return error;
    throw error;
  }
  assert.fail(`${call} has succeeded`);
}

/** Makes random calls, one after the other. Each gets a text that no other call has. */
class Caller {
  lastOffset = 0;

  constructor(number) {
    this.name = `${NAME}/caller-${number}`;
    this.random = dice(this.name);
  }

  choose(choices) {
    return choices[Math.floor(this.random() * choices.length)];
  }

  async run() {
    for (let number = 0; await goesOnAfter(this.random() * THINK_MS); number++) {
      const action = this.choose(["append", "conflict", "keys", "enqueue", "lock", "abandon", "extreme"]);
      const isCancelled = this.random() < 0.3;
      const signal = AbortSignal.timeout(isCancelled ? Math.floor(300 ** this.random()) : 2 * PATIENCE_MS);
      try {
        await this[action](`${this.name}/${number}.`, signal);
      } catch (cause) {
        if (!isCancelled || cause !== signal.reason) throw new Error(`${action} has failed`, { cause });
      }
    }
  }

  async append(text, signal) {
    const records = times(this.choose([1, 2, 3]), (part) => text + part);
    const ack = await events.append(records, { idempotencyKey: this.choose([undefined, undefined, text]), signal });
    assert(ack.first > this.lastOffset && ack.last === ack.first + records.length - 1);
    this.lastOffset = ack.last;
    records.forEach((record, part) => acknowledged.set(record, ack.first + part));
  }

  async conflict(_, signal) {
    const { code, outcome } = await refusal(() => events.append("refused", { expect: 0, signal }));
    assert.deepEqual([code, outcome], ["conflict", "refused"]);
  }

  async keys(text, signal) {
    const { revision } = await client.put(text, text, { ifRevision: 0, signal });
    const entry = await client.get(text, { signal });
    assert.deepEqual([entry.text, entry.revision], [text, revision]);
    await client.delete(text, { ifRevision: revision, signal });
    assert.deepEqual((await client.keys(text, { signal })).entries, []);
  }

  async enqueue(text, signal) {
    await stream("jobs").append(text, { delay: this.choose([undefined, 10]), signal });
  }

  async lock(text, signal) {
    const write = (held) => client.transact(new Transaction().held(held).append(events, text), { signal });
    await client.lock(this.name, write, { ttl: PATIENCE_MS, signal });
  }

  async abandon(_, signal) {
    const records = events.read({ follow: this.random() < 0.5, signal });
    assert.equal((await records.next()).value.text, "first");
    if (abandoned.push(records) > WAITERS) await abandoned.shift().return();
  }

  async extreme(text, signal) {
    const value = this.choose(EXTREMES);
    const call = this.choose([
      () => events.append("refused", { expect: value, signal }),
      () => events.append("refused", { delay: value, signal }),
      () => stream("x".repeat(1000)).append("refused", { signal }),
      () => client.put(`${NAME}/fixed`, "refused", { ifRevision: value, signal }),
      () => events.work("extreme", { lease: value, signal }).next(),
      () => events.work("extreme", { wait: NaN, signal }).next(),
      () => client.lock(`${text}lock`, { ttl: value, signal }),
      () => client.lock(`${text}lock`, { wait: NaN, signal }),
    ]);
    // The valid append waits in the client together with the invalid call.
    await Promise.all([refusal(call), this.append(text, signal)]);
  }
}

async function announce() {
  const news = [];
  for (;;) {
    const text = (await goesOnAfter(2000)) ? String(news.length) : END;
    await client.transact(new Transaction().append(stream("news"), text).put(`${NAME}/news`, text));
    if (text === END) return news;
    news.push(text);
  }
}

async function work(queue) {
  const failure = new Error("the handler has failed");
  for await (const task of stream(queue).work("workers", { retry: 50 })) {
    if (task.text === END) return await task.ack();

    const handled = task.run(async () => {
      if (task.attempt === 1 && task.offset % 3 === 0) throw failure;
      await task.ack(new Transaction().append(stream("done"), task.text));
    });
    await handled.catch((error) => assert.equal(error, failure));
  }
}

async function hold(held) {
  console.log("running");
  await once(process.stdin.resume(), "end");
  await stream("fenced").append("still held", { lock: held });
  ending.abort();
}

async function pauseLoop() {
  const random = dice("pauses");
  while (await goesOnAfter((4 + 8 * random()) * LOOP_PAUSE_MS)) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, LOOP_PAUSE_MS);
  }
}

for (const name of ["events", "news", "jobs", "idle", "done"]) await stream(name).create();
await events.append("first");
const { revision } = await client.put(`${NAME}/fixed`, "fixed");

const followers = times(WAITERS, () => texts(stream("news").read({ follow: true })));
followers.push(...times(10, () => texts(client.watch(`${NAME}/news`, revision))));
const workers = [...times(WORKERS, () => work("jobs")), ...times(WAITERS, () => work("idle"))];
const callers = times(CALLERS, (number) => new Caller(number).run());
const [news] = await Promise.all([announce(), client.lock(NAME, hold, { ttl: LOCK_TTL_MS }), pauseLoop(), ...callers]);

const deadline = AbortSignal.timeout(2 * PATIENCE_MS);
const sorted = async (name) => (await texts(stream(name).read({ signal: deadline }))).sort().join();
while ((await sorted("done")) !== (await sorted("jobs"))) await sleep(200);
await stream("jobs").append(times(WORKERS, () => END));
await stream("idle").append(times(WAITERS, () => END));
await Promise.all(workers);

for (const follower of followers) assert.deepEqual(await follower, news);
const stored = await texts(events.read());
assert(new Set(stored).size === stored.length && !stored.includes("refused") && acknowledged.size > 0);
for (const [text, offset] of acknowledged) assert.equal(stored[offset], text);
await Promise.all(abandoned.map((records) => records.return()));
