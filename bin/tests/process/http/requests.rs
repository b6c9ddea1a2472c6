//! Headers, parameters and encodings that change a request take effect or are refused.

use std::io::Write as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::{Reply, curl, has_curl};
use crate::common::Dev;

#[test]
fn a_key_is_changed_and_read_only_under_the_conditions_of_the_request() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    let key = |node: u16, rest: &str| dev.url(node, &format!("/v1/keys/a{rest}"));
    let put = |node: u16, rest: &str, condition: &str, value: &str| {
        curl(&["-X", "PUT", &key(node, rest), "-H", condition, "-d", value])
    };
    let only_new = "if-none-match: *";
    put(1, "", "if-match: *", "0").expect(412);
    let first = put(1, "", only_new, "1").expect(200);
    assert!(first.head.to_lowercase().contains("etag: \"1\""), "{}", first.head);
    let refused = put(2, "", only_new, "2").expect(412).json();
    assert_eq!(refused["error"]["details"]["revision"], 1);
    assert_eq!(refused["error"]["outcome"], "refused");
    put(3, "", "if-match: \"7\"", "2").expect(412);
    put(3, "", "if-match: 1", "2").expect(400);
    put(3, "", "if-unmodified-since: Sat, 01 Jan 2000 00:00:00 GMT", "2").expect(400);
    put(3, "", "content-range: bytes 0-0/2", "2").expect(400);
    put(3, "", "idempotency-key: 1", "2").expect(400);
    assert_eq!(curl(&[&key(2, "")]).expect(200).body, "1");
    put(1, "?if=7", "if-match: \"1\"", "2").expect(409);
    put(1, "?if=1", "if-match: \"7\", \"1\"", "2").expect(200);
    let known = curl(&[&key(3, ""), "-H", "if-none-match: W/\"2\""]).expect(304);
    assert_eq!(known.body, "");
    assert!(known.head.to_lowercase().contains("etag: \"2\""), "{}", known.head);
    assert_eq!(curl(&[&key(3, ""), "-H", "if-none-match: \"1\""]).expect(200).body, "2");
    curl(&[&key(3, ""), "-H", "if-match: \"1\""]).expect(412);
    curl(&["-X", "DELETE", &key(1, ""), "-H", "if-match: \"1\""]).expect(412);
    curl(&["-X", "DELETE", &key(1, ""), "-d", "if=1"]).expect(409);
    curl(&["-X", "DELETE", &key(1, ""), "-H", "if-match: \"2\""]).expect(200);
    curl(&[&key(1, "")]).expect(404);
}

#[test]
fn a_stream_takes_records_only_under_the_conditions_of_the_request() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    let text = ["-H", "content-type: text/plain"];
    let stream = |node: u16, query: &str| dev.url(node, &format!("/v1/stream/s{query}"));
    let post = |node: u16, query: &str, more: &[&str]| curl(&[&[&*stream(node, query)], &text[..], more].concat());
    curl(&[&["-X", "PUT", &*stream(1, "")], &text[..]].concat()).expect(201);
    let held = curl(&["-X", "POST", &dev.url(1, "/v1/locks/writer"), "-d", "ttl=1m"]).expect(200).json();
    let lock = format!("?lock={}", held["fence"]);
    post(2, &lock, &["-d", "a"]).expect(204);
    post(3, &format!("{lock}&expect=1"), &["-d", "b"]).expect(204);
    let late = post(3, "?expect=1", &["-d", "-"]).expect(409).json();
    assert_eq!(late["error"]["details"]["next_offset"], 2, "the next offset of the stream, not of the log");
    let session = held["session"].as_u64().expect("an id");
    curl(&["-X", "DELETE", &dev.url(2, &format!("/v1/sessions/{session}"))]).expect(200);
    for query in [&lock, "?lock=0"] {
        assert_eq!(post(1, query, &["-d", "-"]).expect(409).code(), "fenced");
    }
    let producer = ["-H", "producer-id: p", "-H", "producer-epoch: 0", "-H", "producer-seq: 0", "-d", "-"];
    post(1, &lock, &producer).expect(400);
    post(1, &lock, &["-H", "stream-closed: true", "-d", ""]).expect(400);
    post(1, "?lokc=1", &["-d", "-"]).expect(400);
    post(1, "", &["-H", "stream-ttl: 1", "-d", "-"]).expect(400);
    post(1, "", &["-H", "if-match: \"1\"", "-d", "-"]).expect(400);
    curl(&["-X", "DELETE", &stream(1, &lock)]).expect(400);
    curl(&["-X", "DELETE", &stream(1, "?expect=7")]).expect(400);
    curl(&[&stream(1, "?from=1")]).expect(400);
    assert_eq!(curl(&[&stream(1, "")]).expect(200).body, "ab");
}

#[test]
fn compressed_bodies_are_stored_as_what_they_are_or_refused() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let send = |method: &str, path: &str, content_type: &str, encoding: &str, body: &Path| -> Reply {
        let (kind, encoding) = (format!("content-type: {content_type}"), format!("content-encoding: {encoding}"));
        let data = format!("@{}", body.display());
        curl(&["-X", method, &dev.url(1, path), "-H", &kind, "-H", &encoding, "--data-binary", &data])
    };
    let file = |name: &str, bytes: &[u8]| {
        let path = dev.dir.join(name);
        std::fs::write(&path, bytes).expect("written");
        path
    };
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).expect("in memory");
        encoder.finish().expect("in memory")
    };
    // Two gzip members, as in concatenated log files.
    let lines = [gzip(b"one\ntwo\n"), gzip(b"three\n")].concat();
    let (whole, cut) = (file("whole", &lines), file("cut", &lines[..lines.len() - 9]));
    let stored = send("POST", "/v1/log", "application/x-ndjson", "gzip", &whole).expect(200);
    assert_eq!(stored.body, "{\"first\":0,\"last\":2}\n");
    send("PUT", "/v1/stream/s", "text/plain", "gzip", &whole).expect(201);
    send("POST", "/v1/stream/s", "text/plain", "X-GZIP", &whole).expect(204);
    assert_eq!(curl(&[&dev.url(1, "/v1/stream/s")]).expect(200).body, "one\ntwo\nthree\n".repeat(2));
    send("PUT", "/v1/keys/k", "text/plain", "gzip", &whole).expect(200);
    assert_eq!(curl(&[&dev.url(1, "/v1/keys/k")]).expect(200).body, "one\ntwo\nthree\n");

    let bomb = file("bomb", &gzip(&vec![0; 17 << 20]));
    let plain = file("plain", b"one\n");
    let kinds = [("POST", "/v1/log"), ("POST", "/v1/stream/s"), ("PUT", "/v1/stream/t"), ("PUT", "/v1/keys/k")];
    for (method, path) in kinds {
        let send = |encoding: &str, body: &Path| send(method, path, "text/plain", encoding, body);
        assert_eq!(send("gzip", &bomb).expect(413).code(), "too_large", "{path}");
        send("gzip", &cut).expect(400);
        send("gzip", &plain).expect(400);
        let refused = send("br", &plain).expect(415);
        assert!(refused.head.to_lowercase().contains("accept-encoding: gzip"), "{}", refused.head);
        send("gzip, gzip", &whole).expect(415);
    }
    for path in ["/v1/log", "/v1/keys/k"] {
        let form = format!("file=@{}", plain.display());
        curl(&["-X", if path == "/v1/log" { "POST" } else { "PUT" }, &dev.url(1, path), "-F", &form]).expect(415);
    }
    send("POST", "/v1/log", "application/x-ndjson; charset=utf-16", "identity", &plain).expect(415);
    send("POST", "/v1/stream/s", "text/plain; charset=iso-8859-1", "identity", &plain).expect(409);
    send("POST", "/v1/stream/s", "text/plain; charset=UTF-8", "identity", &plain).expect(204);
    let all = curl(&[&dev.url(1, "/v1/log")]).expect(200).body;
    assert_eq!(all.lines().count(), 3 + 3, "refused bodies are not stored: {all}");
}

#[test]
fn names_and_values_with_a_space_are_found_as_usual_clients_write_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--stream", "web shop"], b"sold\n").expect(0);
    let read = |parameter: &str| curl(&["-G", &dev.url(1, "/v1/log"), "--data-urlencode", parameter]);
    assert_eq!(read("stream=web shop").expect(200).json()["text"], "sold");
    assert_eq!(curl(&[&dev.url(1, "/v1/log?stream=web+shop")]).expect(200).json()["text"], "sold");
    assert_eq!(curl(&[&dev.url(1, "/v1/log?from=@2026-01-31T13:00:00+01:00")]).expect(200).body.lines().count(), 1);
    read("from=@2026-01-31T13:00:00+01:00").expect(200);
    // A plus in a path is a plus, not a space.
    curl(&["-X", "PUT", &dev.url(1, "/v1/keys/c++"), "-d", "1"]).expect(200);
    assert_eq!(curl(&[&dev.url(1, "/v1/keys/c%2B%2B")]).expect(200).body, "1");
    // Parameters may be sent as a form, as `curl -d` does.
    curl(&[&dev.url(1, "/v1/elections/boss"), "-d", "ttl=1m", "--data-urlencode", "value=host 1+1"]).expect(200);
    assert_eq!(curl(&[&dev.url(1, "/v1/elections/boss")]).expect(200).json()["value"], "host 1+1");
    curl(&[&dev.url(1, "/v1/locks/l"), "-H", "content-type: application/json", "-d", "{\"ttl\":\"1m\"}"]).expect(400);
    curl(&["-X", "GET", &dev.url(1, "/v1/log"), "-d", "from=end"]).expect(400);
}

#[test]
fn refusals_say_what_to_do_instead() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["limits.max_record_bytes=1000"]);
    let log = dev.url(1, "/v1/log");
    let message = |reply: Reply| reply.json()["error"]["message"].as_str().expect("text").to_owned();
    let vague = message(curl(&[&dev.url(1, "/v1/log?topic=orders&expect=0"), "-d", "x"]).expect(400));
    assert!(vague.contains("need `partition`"), "{vague}");
    let too_large = message(curl(&[&log, "-d", &"x".repeat(1001)]).expect(413));
    assert!(too_large.contains("1000 bytes, the most that a record may have"), "{too_large}");
    for path in ["/v1/log", "/v1/keys/a", "/v1/locks/a", "/v1/stream/a", "/v1/status", "/livez"] {
        let refused = curl(&["-X", "PATCH", &dev.url(1, path)]).expect(405);
        assert!(refused.head.to_lowercase().contains("allow: get, head"), "{path}: {}", refused.head);
    }
    let stream = dev.url(1, "/v1/stream/s");
    curl(&["-X", "PUT", &stream, "-H", "stream-expires-at: 2099-01-31t13:00:00z"]).expect(201);
    curl(&["-X", "PUT", &dev.url(1, "/v1/stream/t"), "-H", "if-none-match: *"]).expect(400);
    curl(&[&log, "-H", "expect: 200-ok", "-d", "x"]).expect(417);
    curl(&[&log, "-H", "transfer-encoding: gzip, chunked", "-d", "x"]).expect(501);
    assert_eq!(curl(&[&log]).expect(200).body, "");
}
