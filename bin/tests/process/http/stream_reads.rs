//! Reads of streams over HTTP: characters split between messages, trimmed beginnings, stopping
//! nodes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{Follower, Reply, curl, has_curl};
use crate::common::{Dev, PATIENCE, connect, signal};

impl Follower {
    /// Id and data of the next event of a type.
    fn typed(&self, wanted: &str) -> (String, String) {
        let (mut id, mut data, mut is_wanted) = (String::new(), Vec::new(), false);
        loop {
            let line = self.lines.recv_timeout(PATIENCE).expect("an event comes");
            if let Some(of) = line.strip_prefix("id: ") {
                id = of.to_owned();
            } else if let Some(of) = line.strip_prefix("event: ") {
                is_wanted = of == wanted;
            } else if let Some(text) = line.strip_prefix("data:") {
                data.push(text.to_owned());
            } else if line.is_empty() && is_wanted {
                return (id, data.join("\n"));
            } else if line.is_empty() {
                data.clear();
            }
        }
    }
}

struct Stream<'a> {
    dev: &'a Dev,
    url: String,
    content_type: String,
}

impl Stream<'_> {
    fn create<'a>(dev: &'a Dev, name: &str, content_type: &str) -> Stream<'a> {
        let (url, content_type) = (dev.url(1, &format!("/v1/stream/{name}")), format!("content-type: {content_type}"));
        curl(&["-X", "PUT", &url, "-H", &content_type]).expect(201);
        Stream { dev, url, content_type }
    }

    fn append(&self, bytes: &[u8]) -> Reply {
        let file = self.dev.dir.join("message");
        std::fs::write(&file, bytes).expect("written");
        let data = format!("@{}", file.display());
        curl(&[&self.url, "-H", &self.content_type, "--data-binary", &data]).expect(204)
    }

    fn follow(&self, query: &str) -> Follower {
        Follower::start(&[&format!("{}{query}", self.url)])
    }
}

#[test]
fn a_character_in_two_messages_reaches_followers_whole() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let stream = Stream::create(&dev, "text", "text/plain");
    let follower = stream.follow("?offset=-1&live=sse");
    let (begin, _) = follower.typed("control");
    // There is no pause between the appends, so the follower may receive several messages in one
    // event.
    for part in [&b"caf\xc3"[..], b"\xa9 ", b"1\r", b"\n2"] {
        stream.append(part);
    }
    let (mut text, mut last) = (String::new(), String::new());
    while !text.ends_with('2') {
        let (id, data) = follower.typed("data");
        (text, last) = (text + &data, id);
    }
    assert_eq!(text.replace('\n', "|"), "café 1|2");
    let (id, control) = follower.typed("control");
    assert_eq!((&id, control.contains(&format!("\"streamNextOffset\":\"{id}\""))), (&last, true), "{control}");
    // `Last-Event-ID` takes precedence over the offset in the URL.
    let resumed = |id: &str| {
        let follower =
            Follower::start(&[&format!("{}?offset=now&live=sse", stream.url), "-H", &format!("last-event-id: {id}")]);
        follower.typed("data").1
    };
    assert_eq!(resumed(&begin).replace('\n', "|"), "café 1|2");
    curl(&["-X", "POST", &stream.url, "-H", "stream-closed: true"]).expect(204);
    let done = curl(&[&format!("{}?offset=-1&live=sse", stream.url), "-H", &format!("last-event-id: {last}")]);
    assert_eq!(done.status, 204, "a browser does not reconnect after a 204");
}

/// Three cases: a reader that starts within a character, text in another encoding, and a character
/// that stays incomplete.
#[test]
fn text_that_is_not_utf_8_reaches_followers_byte_for_byte() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    for (name, parts, skip) in [
        ("middle", [&b"caf\xc3"[..], b"\xa9"], 1),
        ("latin-1", [b"caf\xe9 ", b"ol\xe9"], 0),
        ("half", [b"a", b"caf\xc3"], 0),
    ] {
        let stream = Stream::create(&dev, name, "text/plain");
        parts.iter().for_each(|part| drop(stream.append(part)));
        let offset = format!("{skip:016}_{:016}", 0);
        let follower = Follower::start(&["-i", &format!("{}?offset={offset}&live=sse", stream.url)]);
        let wanted = parts[skip..].concat();
        let mut got = Vec::new();
        while got.len() < wanted.len() {
            got.extend(STANDARD.decode(follower.typed("data").1).expect("base64"));
        }
        assert_eq!(got, wanted, "{name}");
    }
    // A response in plain text ends before a message that is not UTF-8.
    let stream = Stream::create(&dev, "later", "text/plain");
    stream.append(b"good");
    let follower = stream.follow("?offset=-1&live=sse");
    assert_eq!(follower.typed("data").1, "good");
    stream.append(b"\xff\xff");
    while follower.lines.recv_timeout(PATIENCE).is_ok_and(|line| !line.contains('\u{fffd}')) {}
    assert_eq!(follower.lines.recv(), Err(std::sync::mpsc::RecvError), "the response ends before the invalid text");
}

#[test]
fn a_stream_with_a_trimmed_beginning_is_read_from_its_first_remaining_message() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    for message in ["one", "two", "three"] {
        dev.run_with(&["append", "--stream", "chat"], format!("{message}\n").as_bytes()).expect(0);
    }
    dev.run(&["trim", "--before", "1"]).expect(0);
    let url = dev.url(1, "/v1/stream/chat");
    for query in ["", "?offset=-1", "?offset=-1&live=long-poll"] {
        assert_eq!(curl(&[&format!("{url}{query}")]).expect(200).body, "twothree", "{query}");
    }
    let first = format!("{:016}_{:016}", 0, 0);
    assert_eq!(curl(&[&format!("{url}?offset={first}")]).expect(410).code(), "trimmed");
    let follower = Follower::start(&[&format!("{url}?offset=-1&live=sse")]);
    assert_eq!(STANDARD.decode(follower.typed("data").1).expect("base64"), b"twothree");
    assert_eq!(dev.run(&["read", "--stream", "chat"]).expect(0).text(), "two\nthree\n");
    assert_eq!(dev.run(&["read"]).expect(0).text(), "two\nthree\n");

    curl(&["-X", "PUT", &dev.url(1, "/v1/stream/fork"), "-H", "stream-forked-from: /v1/stream/chat"]).expect(201);
    assert_eq!(curl(&[&dev.url(1, "/v1/stream/fork")]).expect(200).body, "twothree");
    dev.run(&["trim", "--before", "3"]).expect(0);
    assert_eq!(curl(&[&url]).expect(200).body, "", "everything was trimmed");
    dev.run_with(&["append", "--stream", "chat"], b"four\n").expect(0);
    assert_eq!(curl(&[&url]).expect(200).body, "four");
}

#[test]
fn a_long_poll_is_answered_when_its_node_stops() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    Stream::create(&dev, "quiet", "text/plain");
    let mut caller = TcpStream::connect(("127.0.0.1", dev.base_port + 2)).expect("connected");
    let head =
        "GET /v1/stream/quiet?offset=now&live=long-poll HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    caller.write_all(head.as_bytes()).expect("sent");
    // The node handles requests in order. When it has answered these, it has received the long
    // poll.
    (0..5).for_each(|_| drop(curl(&[&dev.url(1, "/v1/stream/quiet")]).expect(200)));
    signal(dev.node_pid("n1").expect("the node runs"), rustix::process::Signal::TERM);
    caller.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let mut answer = String::new();
    caller.read_to_string(&mut answer).expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 204") && answer.contains("stream-next-offset"), "{answer:?}");
}

#[test]
fn a_read_during_appends_ends_at_the_next_offset_that_it_names() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let append = ["append", "--stream", "chat", "--batch", "1"];
    dev.run_with(&append, b"x\n").expect(0);
    std::thread::scope(|scope| {
        let appending = scope.spawn(|| dev.run_with(&append, &b"x\n".repeat(30_000)).expect(0));
        while !appending.is_finished() {
            let reply = curl(&[&dev.url(1, "/v1/stream/chat")]).expect(200);
            assert!(reply.head.contains(&format!("stream-next-offset: {:016}_", reply.body.len())), "{}", reply.head);
        }
    });
}

impl Reply {
    fn next_offset(&self) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix("stream-next-offset: ")).expect("a position")
    }
}

#[test]
fn a_position_of_a_dropped_stream_is_refused_by_its_successor() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let append = |lines: &str| dev.run_with(&["append", "--stream", "chat"], lines.as_bytes()).expect(0);
    let url = dev.url(1, "/v1/stream/chat");
    let fork = |name: &str, at: &str| {
        let (url, at) = (dev.url(1, &format!("/v1/stream/{name}")), format!("stream-fork-offset: {at}"));
        curl(&["-X", "PUT", &url, "-H", "stream-forked-from: /v1/stream/chat", "-H", &at])
    };
    let events = |more: &str| curl(&[&dev.url(1, &format!("/v1/log?stream=chat&live=sse&until=end{more}"))]);
    append("a\nb\n");
    let at = curl(&[&url]).expect(200).next_offset().to_owned();
    let sent = events("").expect(200).body;
    assert!(sent.contains("id: 1\ndata: "), "the id of a record is its offset: {sent}");
    let id = sent.lines().filter_map(|line| line.strip_prefix("id: ")).next_back().expect("an id");
    append("c\n");
    assert_eq!(curl(&[&format!("{url}?offset={at}")]).expect(200).body, "c");
    assert_eq!(events(&format!("&lastEventId={id}")).expect(200).body.matches("data: ").count(), 1);

    // A fork takes the positions of its source up to the fork point.
    fork("copy", &at).expect(201);
    dev.run_with(&["append", "--stream", "copy"], b"own\n").expect(0);
    let in_fork = |at: &str| curl(&[&dev.url(1, &format!("/v1/stream/copy?offset={at}"))]);
    assert_eq!(in_fork(&at).expect(200).body, "own");
    in_fork(curl(&[&url]).next_offset()).expect(410);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let subscribe = |stream_id| {
        let mut options = graven::SubscribeOptions::new(graven::Start::Offset(2));
        options.stream_id = stream_id;
        let opened = async { connect(&dev.client).await.stream("chat").subscribe_with(options).await };
        runtime.block_on(opened).map(|it| it.stream_id()).map_err(|error| error.code())
    };
    let stream_id = subscribe(None).expect("the stream exists");

    ["copy", "chat"].into_iter().for_each(|name| drop(dev.run(&["stream", "drop", name]).expect(0)));
    append("w\nx\ny\n");
    for query in ["offset=", "live=long-poll&offset=", "live=sse&offset=", "live=sse&offset=-1&lastEventId="] {
        assert_eq!(curl(&[&format!("{url}?{query}{at}")]).expect(410).code(), "not_found", "{query}");
    }
    events(&format!("&lastEventId={id}")).expect(410);
    fork("late", &at).expect(410);
    assert_eq!(subscribe(stream_id), Err(graven::ErrorCode::NotFound));
    // A position need not name its stream.
    assert_eq!(curl(&[&format!("{url}?offset={:016}_{:016}", 2, 0)]).expect(200).body, "y");
    assert_eq!(events("&lastEventId=1").expect(200).body.matches("data: ").count(), 1);
    events("&lastEventId=7").expect(400);

    let revision = |value| curl(&["-X", "PUT", &dev.url(1, "/v1/keys/k"), "-d", value]).json()["revision"].as_u64();
    let (first, second) = (revision("1").expect("a revision"), revision("2"));
    let watch = Follower::start(&[&dev.url(1, &format!("/v1/keys/k?watch=0&lastEventId={first}"))]);
    assert_eq!(watch.event().map(|(id, _)| id), second);
}

#[test]
fn a_reader_that_has_missed_nothing_resumes_after_a_trimmed_record() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--stream", "chat"], b"a\nb\nc\n").expect(0);
    let lines = dev.run(&["read", "--format", "json"]).expect(0).text();
    let ids: Vec<serde_json::Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let [first, second] = [0, 1].map(|at| ids[at]["id"].as_str().expect("an id"));
    let check = |flags: &[&str], query: &str| {
        let read = |id| dev.run(&[&["read", "--after", id], flags].concat());
        let get = |id| curl(&[&dev.url(1, &format!("/v1/log?after={id}{query}"))]);
        assert_eq!(read(second).expect(0).text(), "c\n");
        assert_eq!(get(second).expect(200).json()["text"], "c");
        read(first).expect(4);
        get(first).expect(410);
    };
    dev.run(&["stream", "trim", "chat", "--before", "2"]).expect(0);
    check(&["--stream", "chat"], "&stream=chat");
    dev.run(&["trim", "--before", "2"]).expect(0);
    check(&[], "");
}
