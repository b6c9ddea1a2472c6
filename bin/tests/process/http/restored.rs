//! Readers whose positions are from before a restore.

use std::path::Path;

use serde_json::Value;

use super::whole_reads::event_ids;
use super::{Reply, curl, has_curl};
use crate::backup::restore_command;
use crate::bare_cluster::Bare;
use crate::common::{Dev, finish};

fn restored(backup: &Path) -> Bare {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let dir = temp.path().join("restored");
    finish(restore_command(backup, &dir, 1).args(["--set", "http.plain=true"]), b"").expect(0);

    let mut bare = Bare::over(dir, 1, temp);
    bare.start_all();
    bare
}

fn get(bare: &Bare, path: &str) -> Reply {
    let config = graven_node::config::NodeConfig::load(bare.dir.join("n1/graven.toml")).expect("valid");
    curl(&[&format!("http://localhost:{}{path}", config.http.listen.expect("a port").port())])
}

fn next_offset(reply: &Reply) -> String {
    let mut lines = reply.head.lines();
    lines.find_map(|line| line.strip_prefix("stream-next-offset: ")).expect("an offset").trim().to_owned()
}

const SOURCES: [&str; 3] = ["stream=chat", "topic=chat", "from=start"];

/// The ways in which a reader can store the end of the stream `chat`.
struct Stored {
    offset: String,
    /// The last event id of each of [`SOURCES`].
    events: [String; 3],
    after: String,
}

fn store(get: impl Fn(&str) -> Reply) -> Stored {
    let last_id = |source| {
        let events = get(&format!("/v1/log?{source}&live=sse&until=end")).body;
        event_ids(&events).pop().expect("an id").to_owned()
    };
    let records = get("/v1/log?topic=chat").body;
    let last: Value = serde_json::from_str(records.lines().last().expect("a record")).expect("JSON");
    Stored {
        offset: next_offset(&get("/v1/stream/chat")),
        events: SOURCES.map(last_id),
        after: format!("{}-{}", last["log_offset"], last["timestamp"]),
    }
}

/// The statuses of six requests that resume, and the exit code of a command that does.
fn resume(bare: &Bare, Stored { offset, events, after }: &Stored) -> ([u16; 6], i32) {
    let follow = |at: usize| format!("/v1/log?{}&live=sse&until=end&lastEventId={}", SOURCES[at], events[at]);
    let paths = [
        format!("/v1/stream/chat?offset={offset}"),
        follow(0),
        follow(1),
        follow(2),
        format!("/v1/log?topic=chat&after={after}"),
        format!("/v1/log?prefix=ch&after={after}"),
    ];
    (paths.map(|path| get(bare, &path).status), bare.run(&["read", "--topic", "chat", "--after", after], b"").code())
}

const ACCEPTED: ([u16; 6], i32) = ([200; 6], 0);
const REFUSED: ([u16; 6], i32) = ([410, 410, 409, 409, 409, 409], 4);

#[test]
fn a_reader_resumes_within_the_restored_records_and_is_refused_beyond_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let backup = dev.dir.join("backup");
    dev.run_with(&["append", "--stream", "chat"], b"kept\n").expect(0);
    let within = store(|path| curl(&[&dev.url(1, path)]));
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    dev.run_with(&["append", "--stream", "chat"], b"lost\nlost\n").expect(0);
    let beyond = store(|path| curl(&[&dev.url(1, path)]));

    let first = restored(&backup);
    assert_eq!(resume(&first, &beyond), REFUSED);

    // The log offset of the lost record goes to another stream.
    first.run(&["append", "--stream", "chat"], b"a\n").expect(0);
    first.run(&["append", "--stream", "other"], b"x\n").expect(0);
    let of_first = store(|path| get(&first, path));
    first.run(&["append", "--stream", "chat"], b"b\nc\n").expect(0);
    assert_eq!([&within, &of_first, &beyond].map(|stored| resume(&first, stored)), [ACCEPTED, ACCEPTED, REFUSED]);
    assert_eq!(get(&first, &format!("/v1/stream/chat?offset={}", within.offset)).body, "abc");
    assert_eq!(get(&first, &format!("/v1/stream/chat?offset={}", beyond.offset)).code(), "conflict");

    let second = restored(&backup);
    second.run(&["append", "--stream", "chat"], b"d\ne\nf\n").expect(0);
    assert_eq!([&within, &of_first, &beyond].map(|stored| resume(&second, stored)), [ACCEPTED, REFUSED, REFUSED]);
}

#[test]
fn an_id_detects_a_restore_although_its_offset_is_compacted() {
    if !has_curl() {
        return;
    }
    let append = ["append", "--stream", "chat", "--format", "json"];
    let keyed =
        |keys: &str| String::from_iter(keys.chars().map(|key| format!("{{\"key\":\"{key}\",\"text\":\"1\"}}\n")));

    let dev = Dev::start(1, &[]);
    let backup = dev.dir.join("backup");
    dev.run(&["stream", "create", "chat", "--compact"]).expect(0);
    dev.run_with(&append, keyed("a").as_bytes()).expect(0);
    let within = store(|path| curl(&[&dev.url(1, path)]));
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    dev.run_with(&append, keyed("bc").as_bytes()).expect(0);
    let beyond = store(|path| curl(&[&dev.url(1, path)]));

    let bare = restored(&backup);
    bare.run(&append, keyed("xaa").as_bytes()).expect(0);
    bare.run(&["archive", "now"], b"").expect(0);

    for (Stored { after, .. }, status, code) in [(within, 200, 0), (beyond, 409, 4)] {
        for source in ["stream", "topic"] {
            get(&bare, &format!("/v1/log?{source}=chat&after={after}")).expect(status);
            bare.run(&["read", &format!("--{source}=chat"), "--after", &after], b"").expect(code);
        }
    }
}
