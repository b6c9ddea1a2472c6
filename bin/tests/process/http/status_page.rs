//! The status page in a real browser, and the page in `examples/`.

use std::path::Path;

use graven_test_support::{isolated, skipped};
use serde_json::json;

use super::access::Secured;
use super::browser::{Browser, options};
use super::{curl, has_curl};
use crate::common::{Dev, finish, wait_for};

/// Whether a program is installed. If not, reports the test as skipped.
pub(super) fn has(program: &str) -> bool {
    let found = isolated(program).arg(if program == "openssl" { "version" } else { "--version" }).output().is_ok();
    if !found {
        skipped(&format!("{program} is not installed"));
    }
    found
}

/// The DOM of a page after five seconds of the browser's virtual time.
fn dump_dom(url: &str) -> String {
    let profile = tempfile::tempdir().expect("a directory");
    let mut command = isolated("chromium");
    command.args(options(profile.path())).args(["--virtual-time-budget=5000", "--dump-dom"]);
    finish(command.arg(url), b"").expect(0).text()
}

#[test]
fn the_page_shows_an_alarm_when_a_node_is_killed() {
    if !has("chromium") {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=300"]);
    // On a busy host, the leader can change while the browser starts.
    let leader = wait_for("a page with the leader and no alarm", || {
        let leader = dev.leader();
        let page = dump_dom(&dev.url(1, "/"));
        let texts = [&format!("<dd id=\"leader\">{leader}</dd>"), "No alarms.", ">follower</td>"];
        texts.iter().all(|text| page.contains(text)).then_some(leader)
    });

    let victim = if leader == "n3" { "n2" } else { "n3" };
    dev.kill(victim);
    wait_for("an alarm on the page", || {
        let page = dump_dom(&dev.url(1, "/"));
        let log = format!("tail -n 5 {}/graven.log", dev.dir.join(victim).display());
        (page.contains(&format!("{victim} does not answer")) && page.contains(&log)).then_some(())
    });
}

/// Markup that a page would execute if it treated stored content as HTML.
const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Appends the records `record N` for these numbers to the stream `orders`, in one batch.
fn append_orders(dev: &Dev, numbers: std::ops::Range<u64>) {
    let records: String = numbers.map(|number| format!("record {number}\n")).collect();
    let file = dev.dir.join("records");
    std::fs::write(&file, records).expect("written");
    dev.run(&["append", "--stream", "orders", &file.display().to_string()]).expect(0);
}

#[test]
fn a_click_on_a_stream_follows_its_newest_records_and_jumps_to_older_ones() {
    if !has("chromium") {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "orders", "--keep", "7d"]).expect(0);
    append_orders(&dev, 0..300);
    dev.run(&["cursor", "set", "billing", "100", "--stream", "orders"]).expect(0);
    let mut page = Browser::open(&dev.url(1, "/"));
    page.wait_for_text("#top-groups", &["billing", "orders", "behind", "200"]);
    page.wait_for_text("#top-topics", &["orders", "300", "KiB", "7d", "billing by 200"]);

    page.click("#top-topics a");
    page.wait_for_text("#shown", &["Live: 200 records", "100 earlier records left out."]);
    page.wait_for_text("#source-groups", &["billing", "200"]);
    append_orders(&dev, 300..10_300);
    page.wait_for_text(FIRST_RECORD, &["record 10299"]);
    page.wait_for_text("#shown", &["Live: 200 records", "10,100 earlier records left out", "skipped to keep up"]);
    page.wait_for_count("#records details", 200);
    page.wait_until("parseFloat(document.querySelector('#source-rate').textContent) > 0");

    page.click("#follow");
    append_orders(&dev, 10_300..10_301);
    page.wait_for_text("#shown", &["Paused", "1 arrived since"]);
    page.wait_for_text(FIRST_RECORD, &["record 10299"]);

    let last = dev.run(&["read", "--stream", "orders", "--from", "-1", "--format", "json"]).expect(0).text();
    let last: serde_json::Value = serde_json::from_str(&last).expect("a record");
    let local_time = page.evaluate(&format!("moment({})", last["timestamp"]));
    for (target, offset) in [("1234", 1234), ("-1h", 0), (local_time.as_str().expect("a time"), 10_300)] {
        page.fill("#target", target);
        page.click("#jump button");
        page.wait_for_text("#shown", &[&format!("from offset {offset},")]);
        page.wait_for_text(FIRST_RECORD, &[&format!("record {offset}")]);
    }
    page.click("#earlier");
    page.wait_for_text(FIRST_RECORD, &["record 10100"]);

    dev.run(&["stream", "trim", "orders", "--before", "50"]).expect(0);
    page.go("#stream?name=orders&from=7");
    page.wait_for_text("#shown", &["Offset 7 was trimmed", "from offset 50,"]);
    page.click("#follow");
    page.wait_for_text(FIRST_RECORD, &["record 10300"]);
    dev.run(&["stream", "drop", "orders"]).expect(0);
    page.wait_for_text("#problem", &["orders"]);
    append_orders(&dev, 0..1);
    page.wait_for_text("#shown", &["Live: 1 record,"]);
    page.go("#log");
    page.wait_for_text(FIRST_RECORD, &["10301", "orders", "record 0"]);
}

#[test]
fn the_page_shows_a_topic_whole_with_keys_groups_and_dead_letters() {
    if !has("chromium") || !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "shop", "--partitions", "3"]).expect(0);
    let older: String = (0..250).map(|number| format!("order {number}\n")).collect();
    dev.run_with(&["append", "--stream", "shop/2"], older.as_bytes()).expect(0);
    dev.run_with(&["append", "--stream", "other"], older.as_bytes()).expect(0);
    let keyed = [
        json!({"text": "paid", "key": MARKUP, "headers": [["trace", MARKUP], ["none", null]]}),
        json!({"text": "", "key": "alice", "null": true}),
    ];
    let keyed = format!("{}\n{}\n", keyed[0], keyed[1]);
    dev.run_with(&["append", "--stream", "shop/1", "--format", "json"], keyed.as_bytes()).expect(0);
    let post =
        |path: &str, query: &str| curl(&["-XPOST", &dev.url(1, &format!("/v1/work/{path}?stream=shop/1&{query}"))]);
    for (attempts, error) in [(1, "declined"), (9, "busy")] {
        let task = post("billing", &format!("attempts={attempts}&retry=1h")).expect(200).json();
        post("billing/fail", &format!("hold={}&error={error}", task["hold"])).expect(204);
    }
    let mut page = Browser::open(&dev.url(1, "/#topics?prefix=shop"));
    page.wait_for_text("#items tbody tr", &["shop", "252", "billing by 251"]);
    page.click("#items a");
    page.wait_for_text("#shown", &["Live: 200 records of all partitions", "52 earlier records left out."]);
    page.wait_for_text(FIRST_RECORD, &["alice", "tombstone"]);
    page.click("#records details:nth-child(2) summary");
    page.wait_for_text("#records .headers", &["trace", MARKUP, "null"]);
    page.wait_for_count("img", 0);
    page.click("#earlier");
    page.wait_for_text("#shown", &["52 records of all partitions from log offset 0,"]);
    page.go("#stream?name=shop&find=ORDER+24");
    page.wait_for_text("#shown", &["11 matches in all 252 records"]);
    page.go("#stream?name=shop&find=alice&by=key");
    page.wait_for_text("#shown", &["1 match in all 252 records"]);
    page.go("#stream?name=shop&partition=2&find=order");
    page.wait_for_text("#shown", &["200 matches in 200 of 250 records", "to 199"]);
    page.click("#later");
    page.wait_for_text("#shown", &["50 matches in 50 of 250 records", "to the end"]);
    page.click("#source-groups a");
    page.wait_for_text("#unfinished", &["waiting", "retry in", "busy"]);
    page.wait_for_text("#letters", &["paid", "declined", "shop/1/failed"]);
    page.wait_for_text("#positions", &["none", "250"]);
}

const FIRST_RECORD: &str = "#records summary";

#[test]
fn the_page_shortens_stored_content_and_shows_it_as_text() {
    if !has("chromium") || !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["limits.max_record_bytes=16M"]);
    let large = MARKUP.to_owned() + &"x".repeat(16_700_000);
    dev.run_with(&["append", "--stream", MARKUP], b"\xff\xfe\n{\"id\":9007199254740993}\n").expect(0);
    dev.run_with(&["append", "--stream", MARKUP, "--whole"], large.as_bytes()).expect(0);
    dev.run(&["key", "put", MARKUP, &large[..100_000]]).expect(0);
    for path in ["/v1/locks/migration?ttl=10m", "/v1/elections/scheduler?ttl=10m"] {
        curl(&[&dev.url(1, path), "--data-urlencode", &format!("value={MARKUP}")]).expect(200);
    }
    let mut page = Browser::open(&dev.url(1, "/#streams"));
    page.wait_for_text("#items", &[MARKUP, "16 MiB"]);
    page.click("#items a");
    page.wait_for_text("#records", &[MARKUP, "16 MiB", "ff fe"]);
    page.click(FIRST_RECORD);
    page.wait_for_text("#records details > div", &[MARKUP, "First 32 KiB of 16 MiB"]);
    page.click("#records details:nth-child(2) summary");
    page.wait_for_text("#records details:nth-child(2) pre", &["\"id\": 9007199254740993"]);
    page.go("#keys");
    page.wait_for_text("#items .content", &[MARKUP]);
    page.click("#items summary");
    page.wait_for_text("#items details > div", &[MARKUP, "First 32 KiB of 98 KiB"]);
    for (view, name) in [("#locks", "migration"), ("#elections", "scheduler")] {
        page.go(view);
        page.wait_for_text("#items", &[name, "local", MARKUP]);
    }
    page.wait_for_count("img", 0);
    let largest = page.evaluate("Math.max(...performance.getEntriesByType('resource').map(it => it.decodedBodySize))");
    assert!((32 << 10..40 << 10).contains(&largest.as_u64().expect("a size")), "a response of {largest} bytes");
}

#[test]
fn the_page_lists_many_names_in_pages_and_by_prefix() {
    if !has("chromium") || !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    for (view, method, path) in [("#streams", "PUT", "stream"), ("#keys", "PUT", "keys"), ("#locks", "POST", "locks")] {
        let ttl = if view == "#locks" { "?ttl=10m" } else { "" };
        curl(&["-X", method, &dev.url(1, &format!("/v1/{path}/device/[100-169]{ttl}"))]);
    }
    let mut page = Browser::open(&dev.url(1, "/"));
    for kind in ["topics", "keys", "locks"] {
        page.go(&format!("#{kind}"));
        page.wait_for_text("#list", &["device/149", &format!("50 {kind}, and more follow")]);
        page.click("#next-page");
        page.wait_for_text("#list", &["device/150", &format!("20 {kind}.")]);
        page.fill("#prefix", "device/12");
        page.wait_for_text("#list", &["device/120", &format!("10 {kind}.")]);
    }
}

#[test]
fn the_page_shows_a_restricted_caller_only_its_names() {
    if !has("chromium") {
        return;
    }
    let cluster = Secured::start();
    for name in ["chat/1", "secret"] {
        cluster.graven_with(&["append", "--stream", name], b"hello\n").expect(0);
        cluster.graven(&["cursor", "set", "reader", "0", "--stream", name]).expect(0);
        cluster.graven(&["key", "put", name, "hello"]).expect(0);
    }
    let token = cluster.graven(&["certs", "token", "chat", "--role", "read", "--only", "chat/"]).expect(0).text();
    let mut page = Browser::open(&format!("https://anybody:{}@127.0.0.1:{}/", token.trim(), cluster.base_port + 2));
    page.wait_for_text("body", &["chat sees only chat/", "role read", "leader", "chat/1", "reader by 1"]);
    page.wait_until("!document.querySelector('[data-tab=log]').checkVisibility()");
    for (view, count) in [("#streams", "1 topic."), ("#cursors", "1 group."), ("#keys", "1 key.")] {
        page.go(view);
        page.wait_for_text("#list", &["chat/1", count]);
        assert_eq!(page.evaluate("document.querySelector('main').textContent.includes('secret')"), false, "{view}");
    }
    page.go("#stream?name=chat/1");
    page.wait_for_text(FIRST_RECORD, &["hello"]);
    page.go("#stream?name=secret");
    page.wait_for_text("#problem", &["may not read the stream"]);
    page.wait_for_count("#records details", 0);
}

/// Python's web server gives the page an origin of its own.
#[test]
fn the_example_for_browsers_follows_from_another_origin() {
    if !has("chromium") || !has("python3") {
        return;
    }
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").port();
    let mut server = isolated("python3");
    server.args(["-m", "http.server", "--bind", "127.0.0.1", &port.to_string()]).current_dir(examples);
    let mut server = server
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("the web server starts");
    let dev = Dev::start(3, &[&format!("http.origins=[\"http://localhost:{port}\"]")]);
    wait_for("the web server", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    let nodes: String = (1..=3).map(|node| format!("&node={}", dev.url(node, ""))).collect();
    let page = dump_dom(&format!("http://localhost:{port}/page.html?count=1{nodes}"));
    let _ = server.kill();
    let _ = server.wait();
    assert!(page.contains("<li value=\"0\">hello from a browser</li>"), "{page}");
}
