// A worker of the queue `billing` in the stream `orders`: node worker.mjs NODE ...
const nodes = process.argv[2] ? process.argv.slice(2) : ["http://localhost:5472"], worker = Math.random().toString(36).slice(2);

async function post(path, query, body) {
  for (;; nodes.push(nodes.shift()), await new Promise((go) => setTimeout(go, 200))) {
    const url = `${nodes[0]}/v1/work/billing${path}?stream=orders&${query}`;
    const [status, text] = await fetch(url, { method: "POST", body, signal: AbortSignal.timeout(30_000) })
      .then(async (answer) => [answer.status, await answer.text()]).catch(() => [503]);
    if (status < 300 || status === 409) return status === 200 ? text : ""; // 409: another worker has the record by now.
    if (status !== 429 && status !== 503) throw new Error(text);
  }
}

for (let take = 1; ; take++)
  for (const task of (await post("", `wait=20s&worker=${worker}&take=${take}`)).split("\n").filter(Boolean).map(JSON.parse)) {
    console.log(task.text); // Handle the record here.
    await post("/ack", `hold=${task.hold}`, JSON.stringify([task.offset]));
  }
