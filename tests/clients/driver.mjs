// Runs the calls of the scenarios in the JavaScript client: driver.mjs INDEX_JS. See remote.py for
// the protocol.
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const graven = await import(pathToFileURL(process.argv[2]));
const objects = [graven];
const blocks = new Map();
const camel = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

function decode(_, value) {
  if (value?.$object !== undefined) return objects[value.$object];
  if (value?.$bytes !== undefined) return Buffer.from(value.$bytes, "hex");
  if (value?.$seconds !== undefined) return value.$seconds * 1000;
  if (value?.$time !== undefined) return new Date(value.$time * 1000);
  if (value?.$collect !== undefined) return (error) => value.$collect.codes.push(error.code);
  if (value?.$handle !== undefined) return (given) => handle(...value.$handle, given);
  return value?.$record ?? value;
}

async function handle(collector, failsAt, given) {
  await Promise.resolve();
  const texts = [given].flat().map(({ text }) => text);
  if (texts.includes(failsAt)) throw Object.assign(new Error("the handler has failed"), { name: "HandlerError" });
  collector.calls.push(Array.isArray(given) ? texts : given.text);
}

/** Python has dictionaries for the fields `streams` and `partitions`, and objects elsewhere. */
function encode(value, name) {
  if (value instanceof Uint8Array) return { $bytes: Buffer.from(value).toString("hex") };
  if (Array.isArray(value)) return value.map((item) => encode(item));
  if (typeof value === "function") return { $method: true };
  if (typeof value !== "object" || value === null || ["streams", "partitions"].includes(name)) return value ?? null;
  return { $object: objects.push(value) - 1 };
}

function lineOf(record) {
  if (!record) return null;
  const names = ["offset", "id", "timestamp", "key", "headers", "partition", "stream", "log_offset"];
  const line = Object.fromEntries(names.map((name) => [name, record[camel(name)] ?? undefined]));
  return JSON.stringify({ ...line, null: record.isNull, base64: Buffer.from(record.data).toString("base64") });
}

/** Starts a block of `task.run` or `client.lock`, which lasts until `$exit`. */
function enter(on) {
  return new Promise((entered, failed) => {
    const block = {};
    block.done = on.run((value) => {
      entered(value);
      return new Promise((resolve, reject) => Object.assign(block, { resolve, reject }));
    });
    block.done.catch(failed);
    blocks.set(on, block);
  });
}

async function exit(on, message) {
  const { resolve, reject, done } = blocks.get(on);
  if (message === undefined) return resolve(), done;
  const error = new Error(message);
  reject(error);
  if ((await done.catch((thrown) => thrown)) !== error) throw new Error("the block's exception was swallowed");
}

async function run({ on, name, args, options }) {
  if (args === null) return on[camel(name)];
  if (name === "$collector") return { codes: [], calls: [] };
  if (name === "$next") return (await on.next()).value;
  if (name === "$line") return lineOf((await on.next()).value);
  if (name === "$close") return (await on.return()).value;
  if (name === "$enter") return enter(on);
  if (name === "$exit") return exit(on, ...args);
  const pairs = Object.entries(options).map(([option, value]) => [camel(option), value]);
  const rest = pairs.length ? [Object.fromEntries(pairs)] : [];
  if (name === "lock") return { run: (block) => on.lock(...args, block, ...rest) };
  return on === graven ? new on[name](...args, ...rest) : on[camel(name)](...args, ...rest);
}

for await (const line of createInterface({ input: process.stdin })) {
  const call = JSON.parse(line, decode);
  const failed = (it) => ({ error: [it.code ?? it.name, it.outcome ?? null, it.details ?? {}, it.message] });
  run(call)
    .then((result) => ({ result: encode(result, call.name) }), failed)
    .then((reply) => console.log(JSON.stringify({ id: call.id, ...reply })));
}
process.exit();
