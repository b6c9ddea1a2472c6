// JavaScript's ways to stop and fail: lifecycles.mjs INDEX_JS URL TOPIC SECURE_URL CA. An unhandled
// error ends the process, and a forgotten timer or connection keeps it from ending.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { pathToFileURL } from "node:url";

const [index, url, topicName, secureUrl, ca] = process.argv.slice(2);
const { Client, Transaction } = await import(pathToFileURL(index));
const timeout = 60_000;
const HOUR = 3_600_000;
const client = new Client(url, { timeout });

async function all(items) {
  const list = [];
  for await (const item of items) list.push(item);
  return list;
}

async function assertReleased(name) {
  const { value: task } = await client.stream(name).work("w", { lease: HOUR, wait: timeout }).next();
  assert.equal(task.attempt, 1);
  await task.release();
}

/** Repeats a call, and aborts it at an ever later answer, until it ends by itself. */
async function abortAtEachAnswer(call) {
  for (let limit = 0; ; limit++) {
    const stop = new AbortController();
    let answers = 0;
    const aborting = async (...request) => {
      const response = await fetch(...request);
      if (++answers === limit) stop.abort();
      return response;
    };

    if (limit === 0) stop.abort();
    try {
      const result = await call(new Client(url, { timeout, fetch: aborting }), stop.signal);
      assert.ok(limit > 1);
      return result;
    } catch (error) {
      assert.equal(error, stop.signal.reason);
    }
  }
}

function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

const checks = {
  async aReaderThatNeverYieldsStoresItsCursor(name) {
    await client.stream(name).append(Array(20).fill("a"));
    for await (const { offset } of client.stream(name).read({ cursor: "c", commit: "next" })) {
      const answer = execFileSync("curl", ["-fsS", "-XPOST", `${url}/v1/cursors/c?stream=${name}`]);
      const [stored] = JSON.parse(answer).offsets;
      if (stored) return assert.ok(stored <= offset);

      assert.ok(offset < 4, "the cursor has not moved");
      block(1000);
    }
  },

  async aQuickReaderGoesOnWhileItsCursorIsStored(name) {
    await client.stream(name).append(Array(2000).fill("a"));
    let storing;
    const slowly = async (address, request) => {
      if (request.method === "PUT") {
        storing = request;
        await new Promise((resume) => setTimeout(resume, 200));
        storing = undefined;
      }
      return fetch(address, request);
    };

    // One commit could overlap the loop by chance, if its timer fires just between two records.
    const overlapped = new Set();
    for await (const { offset } of new Client(url, { timeout, fetch: slowly }).stream(name).read({ cursor: "c", commit: "next" })) {
      if (storing) overlapped.add(storing);
      if (overlapped.size === 3) break;

      assert.ok(offset < 1999, "the loop has waited for its commits");
      block(5);
    }
  },

  async aHandlerThatNeverYieldsGoesOnWhileACommitHangs(name) {
    await client.stream(name).append(Array(3).fill("a"));
    let onEnd;
    const atEnd = new Promise((resolve) => (onEnd = resolve));
    const holdingCommits = async (address, request) => {
      if (request.method === "PUT") await atEnd;
      return fetch(address, request);
    };

    const times = [];
    const blockUntilACommitIsDue = ({ offset }) => {
      times.push(performance.now());
      if (offset === 1) block(300);
      if (offset === 2) onEnd();
    };

    const stream = new Client(url, { timeout, fetch: holdingCommits }).stream(name);
    await stream.consume("c", blockUntilACommitIsDue, { follow: false });
    assert.ok(times[2] - times[1] < 5000, "the handler has waited for the commit");
  },

  async aReaderThatNeverYieldsLetsTimersRun(name) {
    await client.stream(name).append(Array(20).fill("a"));
    let hasFired = false;
    for await (const { offset } of client.stream(name).read()) {
      if (hasFired) break;

      assert.ok(offset < 4, "no timer has run");
      setTimeout(() => (hasFired = true), 10);
      block(100);
    }
  },

  async mergedAppendsKeepTheirOffsetsAndTheirErrors(name) {
    for (const target of [client.topic(topicName), client.topic(topicName, 1), client.stream(name)]) {
      await target.append("first");
      const texts = Array.from({ length: 50 }, (_, number) => `${name}${number}`);
      const acks = await Promise.all(texts.map((text) => target.append([text, text], { key: text })));
      const stored = await all(target.read());
      acks.forEach(({ first, last, partitions }, number) => {
        const inPartition = stored.filter(({ partition }) => partition === null || partition in partitions);
        assert.deepEqual(inPartition.slice(first, last + 1).map(({ text }) => text), [texts[number], texts[number]]);
      });
    }

    const stream = client.topic(`${name}-json`);
    await stream.create({ contentType: "application/json" });
    await stream.append("0");
    const results = await Promise.allSettled(["1", "{", "2"].map((text) => stream.append(text)));
    assert.deepEqual(results.map(({ value }) => value?.first), [1, undefined, 2]);
  },

  async aLoopThatIsLeftReleasesItsTask(name) {
    const stream = client.stream(name);
    await stream.append("a");
    for await (const task of stream.work("w", { lease: HOUR })) if (task) break;
    await assertReleased(name);

    await assert.rejects(async () => {
      for await (const task of stream.work("w", { lease: HOUR })) throw new RangeError(task.text);
    }, RangeError);
    await assertReleased(name);
  },

  async aWorkerThatASignalStopsCountsNoAttempt(name) {
    await client.stream(name).append("a");
    const stop = new AbortController();
    process.once("SIGUSR2", () => stop.abort());
    const { signal } = stop;

    await assert.rejects(async () => {
      for await (const task of client.stream(name).work("w", { lease: HOUR, signal })) {
        process.kill(process.pid, "SIGUSR2");
        await task.run(() => all(client.stream(name).read({ follow: true, signal })));
      }
    }, { name: "AbortError" });
    await assertReleased(name);
  },

  async anAbortReleasesATaskThatTheLoopSkips(name) {
    await client.stream(name).append("a");
    const stop = new AbortController();

    await assert.rejects(async () => {
      for await (const task of client.stream(name).work("w", { lease: HOUR, signal: stop.signal })) {
        if (task) stop.abort();
      }
    }, { name: "AbortError" });
    await assertReleased(name);
  },

  async anAbortEndsTheLastCommitOfACursor(name) {
    await client.stream(name).append("a");
    const stop = new AbortController();
    const hangingOnce = (address, request) => {
      if (request.method !== "PUT" || stop.signal.aborted) return fetch(address, request);
      stop.abort();
      return new Promise(() => undefined);
    };

    const stream = new Client(url, { timeout, fetch: hangingOnce }).stream(name);
    await assert.rejects(all(stream.read({ cursor: "c", commit: "next", signal: stop.signal })), { name: "AbortError" });
    assert.deepEqual(await all(stream.read({ cursor: "c", commit: "next" })), []);
  },

  async anAbortEndsConsumeAndStoresWhatWasDone(name) {
    const stream = client.stream(name);
    const unread = async (cursor) => (await all(stream.read({ cursor, commit: "manual" }))).map(({ text }) => text);
    await stream.append(["a", "b", "c"]);

    // A single record, a full batch, and a batch after which the read waits.
    for (const [batch, rest] of [[undefined, ["b", "c"]], [2, ["c"]], [9, []]]) {
      const stop = new AbortController();
      const abortAndFinish = async () => {
        stop.abort();
        await new Promise((resume) => setTimeout(resume));
      };
      const consuming = stream.consume(`c${batch}`, abortAndFinish, { batch, signal: stop.signal });
      await assert.rejects(consuming, (error) => error === stop.signal.reason);
      assert.deepEqual(await unread(`c${batch}`), rest);
    }

    await assert.rejects(stream.consume("c", function* () {}), TypeError);
    assert.deepEqual(await unread("c"), ["a", "b", "c"]);
  },

  async misplacedOptionsAreNamed(name) {
    const stream = client.stream(name);
    await stream.append("a");
    const records = stream.read({ cursor: "c", commit: "manual" });
    const [record] = await all(records);

    await assert.rejects(records.commit(record, new Transaction()), /commit\(record, { transaction }\)/);
    await assert.rejects(stream.consume("c", () => undefined, { signal: new AbortController() }), /controller\.signal/);
  },

  async thePromisesInAHandlersArrayAreAwaited(name) {
    const stream = client.stream(name);
    await stream.append(["1", "2", "bad", "3"]);
    const parsed = [];
    const parse = async ({ text }) => {
      await new Promise((resume) => setTimeout(resume));
      parsed.push(JSON.parse(text));
    };

    const consuming = stream.consume("c", (records) => records.map(parse), { batch: 2, follow: false });
    await assert.rejects(consuming, SyntaxError);

    const unread = await all(stream.read({ cursor: "c", commit: "manual" }));
    assert.deepEqual(parsed.slice(0, 2), [1, 2]);
    assert.ok(unread.some(({ text }) => text === "bad"));
  },

  async aThrownValueWithoutTextFailsItsTask(name) {
    await client.stream(name).append("a");
    const thrown = Object.create(null);
    const tasks = client.stream(name).work("w", { lease: HOUR, retry: 1, wait: timeout });
    const { value: task } = await tasks.next();

    await assert.rejects(task.run(() => Promise.reject(thrown)), (error) => error === thrown);
    assert.equal((await tasks.next()).value.attempt, 2);
    await tasks.return();
  },

  async aCopyOfAStoredRecordKeepsTheFieldsThatItDoesNotReplace(name) {
    const stream = client.stream(name);
    const binary = Uint8Array.of(200);
    await stream.append({ data: null, key: binary, headers: [[binary, binary]] });
    const [record] = await all(stream.read());
    const contents = ({ text, isNull, rawKey, rawHeaders }) => ({ text, isNull, rawKey, rawHeaders });

    await stream.append([record, structuredClone(record), { ...record, data: "new" }, { ...record, key: null }]);
    await stream.append({ ...record }, { key: Uint8Array.of(1), headers: {} });

    const changes = [{}, {}, { text: "new", isNull: false }, { rawKey: null }];
    changes.push({ rawKey: Uint8Array.of(1), rawHeaders: [] });
    const copies = await all(stream.read({ start: 1 }));
    assert.deepEqual(copies.map(contents), changes.map((change) => ({ ...contents(record), ...change })));
  },

  async headersMayBeAnyIterableOfPairs(name) {
    const stream = client.stream(name);
    const pairs = [["trace", "7"]];
    for (const headers of [new Map(pairs), new Headers(pairs), pairs.values()]) {
      await stream.append(["a", "b"], { headers });
    }
    assert.deepEqual((await all(stream.read())).map(({ headers }) => headers), Array(6).fill(pairs));
  },

  async everyCallCanBeAbortedAndLeavesNothingHeld(name) {
    let count = 0;
    const queue = { lease: HOUR, wait: timeout, ordered: true };
    const calls = [
      (own, signal) => own.stream(name).create({ signal }),
      (own, signal) => own.stream(name).append(String(count++), { signal }),
      (own, signal) => own.transact(new Transaction().append(name, String(count++)), { signal }),
      (own, signal) => own.put(name, "a", { signal }),
      (own, signal) => own.get(name, { signal }),
      (own, signal) => own.keys(name, { signal }),
      (own, signal) => own.delete(name, { signal }),
      (own, signal) => all(own.stream(name).read({ cursor: "c", commit: "next", signal })),
      (own, signal) => own.stream(name).consume("d", () => undefined, { follow: false, signal }),
      (own, signal) => own.lock(name, () => undefined, { ttl: HOUR, wait: timeout, signal }),
      async (own, signal) => assert.equal((await own.stream(name).work("w", { ...queue, signal }).next()).value.offset, 0),
    ];
    for (const call of calls) await abortAtEachAnswer(call);

    const texts = (await all(client.stream(name).read())).map(({ text }) => text);
    assert.equal(new Set(texts).size, texts.length);
  },

  async aReadResumesWhenAProxyWithoutKeepAliveCutsIt(name) {
    await client.stream(name).append(["a", "b", "c"]);
    let cut;
    const proxy = createServer(async (request, response) => {
      const answer = await fetch(url + request.url);
      const body = await answer.text();
      const headers = Object.fromEntries([...answer.headers].filter(([header]) => header.startsWith("graven-")));
      response.writeHead(200, { ...headers, connection: "close" }).flushHeaders();
      if (cut) response.write(body.slice(0, cut(body)), () => response.socket.end());
      else response.end(body);
      cut = undefined;
    });
    await once(proxy.listen(0, "127.0.0.1"), "listening");

    for (const key of "abc") await client.put(name + key, key);
    const cuts = [(body) => body.indexOf("\n") + 1, () => -5, () => 0];
    for (const options of [{ timeout }, { timeout, fetch }]) {
      const proxied = new Client(`http://127.0.0.1:${proxy.address().port}`, options);
      for (const source of [proxied.stream(name), proxied.topic(name)]) {
        for (cut of cuts) assert.deepEqual((await all(source.read())).map(({ text }) => text), ["a", "b", "c"]);
      }
      for (cut of cuts) assert.deepEqual((await proxied.keys(name)).entries.map(({ text }) => text), ["a", "b", "c"]);
    }
    proxy.close();
  },

  async aConfirmedEndMovesWithCompaction(name) {
    // The record at offset 8 has replaced one that the first response lost. It is later than the
    // time limit of the confirmation. A tombstone was removed before the read began.
    const headers = {
      connection: "close",
      "graven-compacted-end": "9",
      "graven-tombstones-end": "5",
      "graven-tombstones-version": "3",
    };
    const line = (offset) => `${JSON.stringify({ offset, id: `${offset}-1` })}\n`;
    const overtaken = async (address) => {
      const { after, until } = Object.fromEntries(new URL(address).searchParams);
      if (!after) return new Response(line(0), { headers });
      return new Response(after === "0-1" && until === "9" ? line(8) : "", { headers });
    };

    const records = await all(new Client(url, { timeout, fetch: overtaken }).stream(name).read());
    assert.deepEqual(records.map(({ offset }) => offset), [0, 8]);
  },

  async aSlowReaderGetsALargeResponse(name) {
    const stream = client.stream(name);
    await stream.append(Array(40).fill(new Uint8Array(50_000)));

    let count = 0;
    for await (const record of stream.read()) {
      assert.equal(record.offset, count++);
      // The response goes on arriving during this request, until it is paused.
      if (count < 10) await client.get(name);
    }
    assert.equal(count, 40);
  },

  async aLeaseCountsFromItsRequest(name) {
    await client.stream(name).append("job");
    let rival;
    const late = async (...request) => {
      const response = await fetch(...request);
      if (String(request[0]).includes("/v1/work/") && !rival) {
        rival = client.stream(name).work("w", { lease: HOUR, wait: timeout }).next();
        await rival;
      }
      return response;
    };

    const tasks = new Client(url, { timeout, fetch: late }).stream(name).work("w", { lease: 1000, wait: 0 });
    assert.ok((await tasks.next()).done, "two workers have the record");
    assert.equal((await rival).value.attempt, 2);
    await (await rival).value.ack();
  },

  async abortedCallsLeaveTheQueue(name) {
    const stop = new AbortController();
    const calls = Array.from({ length: 200 }, () => client.get(name, { signal: stop.signal }));
    stop.abort();

    await Promise.all(calls.map((call) => assert.rejects(call, { name: "AbortError" })));
    assert.equal(await client.get(name), null);
  },

  async errorsAreThoseOfTheClient(name) {
    // The node refuses these requests while their bodies are being sent.
    const large = new Uint8Array(14 << 20);
    await assert.rejects(client.stream(name).append(large), { code: "too_large" });
    await assert.rejects(new Client(secureUrl, { ca, timeout }).stream(name).append(large), { code: "unauthenticated" });

    await assert.rejects(async () => client.stream(name).append({ data: "a", Key: "k" }), /"Key" is none of/);
    for (const field of ["partition", "timestamp", "stream"]) {
      await assert.rejects(client.topic(name).append({ data: "a", [field]: 1 }), new RegExp(`"${field}" is none of`));
    }
    await assert.rejects(async () => client.stream(name).append("a", { delay: -1 }), { code: "usage", message: /delay/ });
    await assert.rejects(client.stream(name).create({ contentType: "a\r\nb" }), { code: "usage" });
    assert.throws(() => new Client(secureUrl, { ca: `${ca}.missing` }), { code: "usage" });
    const misled = new Client(url, { fetch: async () => new Response("<html>") });
    await assert.rejects(misled.stream(name).append("a"), { code: "internal", outcome: "refused" });
    await assert.rejects(misled.stream(name).append("a", { idempotencyKey: "k" }), { code: "internal", outcome: "unknown" });
    await assert.rejects(misled.get(name), { code: "internal" });
  },
};

for (const [name, check] of Object.entries(checks)) {
  console.log(name);
  await check(name);
}
