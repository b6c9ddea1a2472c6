// The load of language_load.py, from Node.js. languages.py copies it next to both libraries.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "nats";
import { Client } from "./graven/dist/index.js";

const [address, seconds] = process.argv.slice(2);
const PAYLOAD = Buffer.alloc(256, "x");
const PATIENCE_MS = 30_000;

function openGraven() {
  const stream = new Client(address).stream("log");
  return { append: () => stream.append(PAYLOAD), read: () => stream.read() };
}

async function openNats() {
  const servers = address.split(",");
  let leader;
  while (!leader) {
    await sleep(500);
    try {
      const manager = await (await connect({ servers })).jetstreamManager({ timeout: 2000 });
      leader = (await manager.streams.add({ name: "log", num_replicas: 3 })).cluster.leader;
    } catch (error) {
      if (performance.now() > PATIENCE_MS) throw error;
    }
  }

  const stream = (await connect({ servers: servers[leader.slice(1)] })).jetstream({ timeout: PATIENCE_MS });
  return {
    append: () => stream.publish("log", PAYLOAD),
    read: async () => (await stream.consumers.get("log")).consume({ max_messages: 1000 }),
  };
}

const system = address.startsWith("nats:") ? await openNats() : openGraven();
await system.append();
let total = 1;
const rates = {};

for (const callers of [256, 1]) {
  const began = performance.now();
  let count = 0;
  const call = async () => {
    for (; performance.now() < began + 1000 * seconds; count++) await system.append();
  };
  await Promise.all(Array.from({ length: callers }, call));
  rates[callers] = (1000 * count) / (performance.now() - began);
  total += count;
}

const began = performance.now();
let count = 0;
for await (const record of await system.read()) {
  if (record.data.length === PAYLOAD.length && ++count === total) {
    console.log(JSON.stringify({ ...rates, read: (1000 * total) / (performance.now() - began) }));
    process.exit();
  }
}
assert.fail(`read ${count} of ${total} records`);
