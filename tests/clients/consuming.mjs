// The program of consuming.py, in JavaScript: consuming.mjs INDEX_JS SETTINGS.
import { createHash } from "node:crypto";
import { writeSync } from "node:fs";
import { Readable } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const { Client, GravenError, Transaction } = await import(pathToFileURL(process.argv[2]));
const settings = JSON.parse(process.argv[3]);
const { name, mode, token, ca } = settings;
const source = new Client(settings.urls, { token, ca, timeout: 1000 * settings.timeout_s })[settings.source](settings.source);
/** The pause between two reads that do not follow. */
const POLL_MS = 200;
const failure = new Error("the handler has failed");
const stop = new AbortController();
const { signal } = stop;

let draws = 0;
const random = () => createHash("sha256").update(`${settings.seed} ${draws++}`).digest().readUInt32LE() / 2 ** 32;
const report = (line) => writeSync(1, `${line}\n`);

async function handle(...records) {
  for (const record of records) {
    await sleep(1000 * settings.work_s * random());
    if (random() < settings.failure_rate) throw failure;
    report(`handled ${record.partition ?? 0} ${record.offset}`);
  }
}

async function commitManually(records) {
  const uncommitted = [];
  const commit = async () => {
    const outputs = uncommitted.map(({ data }) => data);
    const transaction = mode === "transaction" ? new Transaction().append(name, outputs) : undefined;
    await records.commit(uncommitted.splice(0).at(-1), { transaction, signal });
  };

  // A `Readable` pulls records ahead of its reader.
  for await (const record of Readable.from(records, { highWaterMark: 1000 })) {
    await handle(record);
    uncommitted.push(record);
    if (random() < 0.2) await commit();
  }
  if (uncommitted.length) await commit();
}

async function run() {
  if (mode === "consume") {
    await source.consume(name, handle, { signal });
  } else if (mode === "batch") {
    await source.consume(name, (records) => handle(...records), { batch: 1 + Math.floor(20 * random()), signal });
  } else if (mode === "next") {
    for await (const record of source.read({ cursor: name, commit: "next", follow: true, signal })) await handle(record);
  } else {
    for (;;) {
      await commitManually(source.read({ cursor: name, commit: "manual", signal }));
      await sleep(POLL_MS);
    }
  }
}

process.on("SIGINT", () => stop.abort());
try {
  report("started");
  await run();
} catch (error) {
  if (error === failure) report("failed");
  else if (error === signal.reason) report("stopped");
  else if (error instanceof GravenError) report(`error ${error.code} ${error.message}`);
  else throw error;
}
