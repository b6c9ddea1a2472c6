// The state of the cluster: nodes, alarms, and the contact with this page's node.

const STATUS_EVERY_MS = 2000;
/// A node waits up to three seconds for the others before it answers.
const STATUS_MAX_MS = 4000;
const DAY_MS = 86_400_000;

/// The address of a node's own page, if it has one.
function pageOf(node) {
  const address = `${location.protocol}//${node.http_address}/`;
  return node.http_address && URL.canParse(address) ? new URL(address).href : null;
}

const leaderOf = (status) => status.nodes.find((node) => node.name === status.leader && node.next_offset != null);

// ---- Nodes ----

const nodeTable = new Table(byId("nodes"), "Nodes", [
  ["", "Name", (node) => ({ text: node.name, href: pageOf(node) })],
  ["word", "Role", (node) => ({ text: node.reachable ? node.role : "", tone: node.role === "leader" ? "strong" : "" })],
  ["word state", "State", (node) => ({
    text: node.reachable ? known(node.state).replace("_", " ") : "no answer",
    tone: node.state === "ok" ? "good" : "bad",
  })],
  ["", "Term", (node) => known(node.term)],
  ["double", "First..next offset", (node) => known(node.next_offset, (next) => `${node.first_offset}..${next}`)],
  ["", "Lag, entries", (node) => (node.reachable ? known(node.behind?.lag_entries) : "")],
  ["", "Sync p99", (node) => known(node.sync_p99_us, (us) => `${(us / 1000).toFixed(us < 10_000 ? 1 : 0)} ms`)],
  ["", "Log size", (node) => known(node.bytes, size)],
  ["", "Free disk", (node) => known(node.disk_free_bytes, size)],
  ["double", "Certificate ends", (node) => known(node.certificate_expires).slice(0, 10)],
  ["", "Version", (node) => known(node.version)],
  ["", "Up", (node) => known(node.uptime_ms, duration)],
], (node) => node.name);

// ---- Alarms ----

/// Alarms about a node, the most severe first: the problem, the remedy and the command for it. None
/// has a value that changes with every answer, because screen readers read a changed alarm again.
const NODE_ALARMS = [
  (node) => !node.reachable && node.trouble && [
    `${node.name} has stopped for good: ${node.trouble}.`,
    "Before you start it again, read “Divergence” in docs/operate/operations.md."],
  (node, nodes) => !node.reachable && !node.trouble && [
    `${node.name} does not answer${reasonOf(node)}.`,
    "Start it, and stop no other node until it is ok. If it ends again, its log on that host says why:",
    logCommandOf(node, nodes)],
  (node) => node.commit_problem && [
    `The leader ${node.name} cannot commit: ${node.commit_problem.replace(/^[^:]*: /, "")}.`,
    "Appends time out. Read “When commits stall” in docs/install/regions.md, and see:", "graven doctor"],
  (node) => node.state === "damaged" && [
    `The log of ${node.name} is damaged, and no other node has given the missing part yet.`,
    "Start all other nodes and stop none. If it stays so, read “Bit rot” in docs/operate/operations.md."],
  (node) => node.state === "disk_full" && [
    `The disk of ${node.name} is full.`,
    "Enlarge the file system, or remove other files from it. To see what else frees space:", "graven space"],
  (node) => node.space_problem && [
    `${node.name} refuses appends: ${node.space_problem}.`, "Consumers go on. To see all holds:", "graven space"],
  (node) => node.disk_room_bytes === 0 && [
    `The disk of ${node.name} has no room for new records.`, "To see what frees space:", "graven space"],
  (node) => node.disk_stalled_ms >= 1000 && [
    `The disk of ${node.name} does not finish a write.`,
    "The node stops after 30 seconds of this. Check the disk and its controller, on its host:", "dmesg | tail"],
  (node) => node.reachable && node.trouble && [
    `Other nodes refuse ${node.name}: ${node.trouble}.`, "To see what to do:", "graven doctor"],
  (node) => node.state === "recovering" && [
    `${node.name} repairs its log with the help of the other nodes.`, "Stop no other node until it is ok."],
  (node, nodes) => missesLivingPeer(node, nodes) && [
    `${node.name} does not reach ${node.unreachable_peers}.`,
    "Check the network and the firewalls between them:", "graven doctor"],
  (node) => node.reachable && (node.behind?.growing_ms >= 10_000 || node.behind?.checkpoints >= 2) && [
    `${node.name} keeps falling behind the leader.`,
    "Its disk or network is too slow. Append more slowly, or find the cause:", "graven doctor"],
  (node) => node.role === "leader" && node.oldest_transaction_ms >= 15 * 60_000 && [
    `A Kafka transaction has been open for 15 minutes${known(node.transactions_hold_offset, (offset) =>
      `, and the log stays on disk from offset ${offset} on`)}.`,
    "Check its producer. It is aborted at its timeout. To find its id:", "kafka-transactions.sh list"],
  (node) => (node.bucket_problem || node.bucket_lag_ms > 2 * node.bucket_every_ms + 30_000) && [
    node.bucket_url
      ? `The backup in the bucket ${bucketLag(node)}${known(node.bucket_problem, (problem) => `: ${problem}`)}.`
      : `${node.name} cannot read old records: ${node.bucket_problem}.`,
    "Appends go on. Read “Trouble” in docs/operate/bucket.md, and see:", "graven bucket status"],
  (node) => node.certificate_warning && [
    `Renew a certificate: ${node.certificate_warning}.`,
    "Get a new one from its authority, or make one:", `graven certs renew ${node.name} --dir DIR`],
  // A node under repair does not judge its certificates.
  (node) => !node.first_certificate_expires &&
    Date.parse(node.certificate_expires) - (node.clock_ms ?? Date.now()) < 30 * DAY_MS && [
    `The certificate of ${node.name} is valid until ${node.certificate_expires.slice(0, 10)} only.`,
    "Make a new one:", `graven certs renew ${node.name} --dir DIR`],
];

/// In whole minutes, because an alarm whose text changes is announced again.
function bucketLag(node) {
  if (!node.bucket_recovery_point_ms) return "has no known recovery point";
  const minutes = Math.floor(node.bucket_lag_ms / 60_000);
  return `is ${minutes ? counted(minutes, "minute") : "less than a minute"} old`;
}

function reasonOf(node) {
  return known(node.unreachable_reason, (reason) => `: ${reason.replace(`${node.name} at `, "")}`);
}

/// The command that prints the end of a node's log. A stopped node does not report its command, so
/// this one is derived from another node's: the nodes of a cluster are usually started alike.
function logCommandOf(node, nodes) {
  const other = nodes.find((peer) => peer.log_command);
  if (!other) return `journalctl -u graven@${node.name} -n 5`;
  return other.log_command.replace(new RegExp(`(?<![\\w-])${other.name}(?![\\w-])`, "g"), node.name);
}

/// Whether a node has no connection to a peer that answers. Peers that do not answer have their own
/// alarm.
function missesLivingPeer(node, nodes) {
  return nodes.some((peer) => peer.reachable && `; ${node.unreachable_peers}`.includes(`; ${peer.name} at `));
}

function alarmsOf({ leader, nodes, excluded }) {
  const alarms = NODE_ALARMS.flatMap((check) => nodes.map((node) => check(node, nodes)).filter(Boolean));
  if (leader) return alarms;
  if (excluded) return [["This node finds no leader. The pages of the others may say more.", excluded], ...alarms];
  const answering = nodes.filter((node) => node.reachable).length;
  const next = answering * 2 > nodes.length
    ? ["An election takes less than a second. If this stays, find the cause:", "graven doctor"]
    : ["If the others are down, start them. If only this node is cut off, their pages say more. " +
      "If disks are lost, read “Majority lost” in docs/operate/operations.md."];
  const what = `There is no leader, and nothing can be appended. Answering nodes: ${answering} of ${nodes.length}.`;
  return [[what, ...next], ...alarms];
}

/// Unchanged alarms stay in place, so that screen readers read only new ones.
function showAlarms(alarms) {
  const item = (style, ...parts) => create("li", { role: "listitem", class: style }, ...parts);
  const createItem = ([what, next, command = ""]) =>
    next ? item("alarm", create("strong", {}, what), ` ${next} `, create("code", {}, command)) : item("calm", what);
  reconcile(byId("alarms"), alarms.length ? alarms : [["No alarms."]], (alarm) => alarm.join(), createItem);
}

function showHealth(text, tone) {
  setText(byId("health"), text);
  byId("health").className = tone;
  document.title = tone === "bad" ? `${text} – graven` : "graven";
}

// ---- Status ----

/// The last status, and when it was received.
let last = null;
const logMeter = new Meter(300_000);

/// The current time on the clock of this page's node, which may differ from the browser's.
function nodeNow() {
  const own = last?.status.nodes.find((node) => node.name === last.status.node);
  return own?.clock_ms ? own.clock_ms + (new Date() - last.at) : Date.now();
}

function showFigures(status) {
  const leader = leaderOf(status);
  if (leader) logMeter.add(leader.next_offset);
  setText(byId("leader"), status.leader ?? "none");
  setText(byId("rate"), known(leader && logMeter.rate, rateText) || "–");
  setText(byId("peak"), logMeter.peak >= 0.5 ? `peak ${count(logMeter.peak)}` : "");
  setText(byId("term"), known(leader?.term) || "–");
  setText(byId("total"), leader ? count(leader.next_offset - leader.first_offset) : "–");
  setText(byId("log-size"), known(leader?.bytes, size) || "–");
  byId("archive").parentElement.hidden = !leader?.archive_raw_bytes;
  setText(byId("archive"), leader?.archive_raw_bytes
    ? `${size(leader.archive_raw_bytes)} in ${size(leader.archive_bytes)}${leader.compacting ? ", compacting" : ""}`
    : "–");
  byId("bucket").parentElement.hidden = !leader?.bucket_url;
  const lag = leader?.bucket_recovery_point_ms ? `${duration(leader.bucket_lag_ms)} behind` : "no recovery point";
  setText(byId("bucket"), lag);
  byId("transactions").parentElement.hidden = !leader?.open_transactions;
  setText(byId("transactions"), leader?.open_transactions
    ? `${count(leader.open_transactions)}, ${size(leader.staged_bytes)} staged` : "–");
  logMeter.draw(byId("chart"));
}

function showCaller({ name, role, scope }) {
  setText(byId("caller"), `Caller ${name}, role ${role}`);
  document.body.classList.toggle("restricted", Boolean(scope));
  setNotice(byId("scope"), scope ? `${name} sees only ${[...scope.only, ...scope.read].join(", ") || "the nodes"}` : "");
}

function showStatus(status) {
  const alarms = alarmsOf(status);
  const healthy = status.nodes.filter((node) => node.state === "ok").length;
  showAlarms(alarms);
  if (alarms.length) showHealth(counted(alarms.length, "alarm"), "bad");
  else showHealth(`${healthy} of ${counted(status.nodes.length, "node")} ok`, "good");
  nodeTable.show(status.nodes);
  showFigures(status);
  showCaller(status.caller);
  setText(byId("cluster"), `Cluster ${status.cluster_id}`);
  last = { status, at: new Date() };
  byId("contact").hidden = true;
  showAge();
}

/// Shows that this page's node sends no status, and marks all values as outdated.
function showLost(why) {
  const pages = (last?.status.nodes ?? []).filter(pageOf);
  const own = pages.find((node) => node.name === last.status.node);
  setText(byId("lost"), `${own ? `${own.name} at ` : ""}${location.host} ${why}.`);
  const since = last ? `Its last status was received at ${time(last.at)}.` : "It has not sent a status yet.";
  setText(byId("since"), `${since} This page keeps trying.`);
  const links = pages.filter((node) => node !== own && node.reachable).map((node) =>
    create("a", { href: pageOf(node) + location.hash }, `Page of ${node.name}`));
  if (byId("contact").hidden) byId("links").replaceChildren(...links);
  byId("contact").hidden = false;
  showHealth("No answer", "bad");
  showAge();
}

/// Shows the age of the values. Runs every second, so that a late answer is noticed.
function showAge() {
  if (!last) return;
  const isLost = !byId("contact").hidden;
  const age = new Date() - last.at;
  const asOf = time(last.at) + (isLost || age > 1.5 * STATUS_EVERY_MS ? `, ${duration(age)} ago` : "");
  setText(byId("age"), `As of ${asOf}`);
  setNotice(byId("outdated"), isLost ? `Outdated: everything below is as of ${asOf}` : "");
  document.body.classList.toggle("old", isLost);
}

async function askForStatus() {
  try {
    showStatus((await getLines("/v1/status", {}, null, STATUS_MAX_MS))[0]);
  } catch (error) {
    if (error.isSilence) showLost("does not answer");
    else if (error.status) showLost(`answers, but without its status: ${error.message}`);
    else showLost(`sends an answer that this page cannot show: ${error.message}`);
  }
}
