//! Responses of bounded size: previews of records and values, and parts of lists.

use serde_json::{Value, json};

use super::{Follower, curl, has_curl};
use crate::common::Dev;

fn lines(dev: &Dev, path: &str) -> Vec<Value> {
    let body = curl(&[&dev.url(1, path)]).expect(200).body;
    body.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// The values of these fields; `null` for a missing one.
fn fields(object: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| object[name].clone()).collect()
}

#[test]
fn a_preview_shortens_long_records_and_marks_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let records = [&b"four\nlonger\n"[..], "ab€\n".as_bytes(), b"text\xff\n"].concat();
    dev.run_with(&["append", "--stream", "s"], &records).expect(0);
    let shown = |record: &Value| fields(record, &["text", "base64", "size", "bytes", "cut"]);
    let expected = [
        json!(["four", null, 4, null, null]),
        json!(["long", null, 6, 6, true]),
        json!(["ab", null, 5, 5, true]),
        json!([null, "dGV4dA==", 5, 5, true]),
    ];
    for path in ["/v1/log?preview=4", "/v1/log?stream=s&preview=4"] {
        assert_eq!(lines(&dev, path).iter().map(shown).collect::<Vec<_>>(), expected, "{path}");
        let follower = Follower::start(&[&dev.url(1, &format!("{path}&live=sse"))]);
        for record in &expected {
            assert_eq!(&shown(&follower.event().expect("an event").1), record, "{path}, live");
        }
    }
    assert_eq!(shown(&lines(&dev, "/v1/log?preview=0")[0]), json!(["", null, 4, 4, true]));
    assert_eq!(lines(&dev, "/v1/log?preview=6"), lines(&dev, "/v1/log"));
    for refused in ["/v1/log?preview=-1", "/v1/log?preview", "/v1/stream/s?preview=4", "/v1/keys/k?preview=4"] {
        assert_eq!(curl(&[&dev.url(1, refused)]).expect(400).code(), "usage", "{refused}");
    }

    dev.run(&["key", "put", "k", "longer"]).expect(0);
    let value = |path| fields(&lines(&dev, path)[0], &["value", "bytes", "cut"]);
    assert_eq!(value("/v1/keys?preview=4"), json!(["long", 6, true]));
    assert_eq!(value("/v1/keys?preview=6"), json!(["longer", null, null]));
}

#[test]
fn lists_are_limited_by_prefix_start_and_count() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    // The long names and values spread each list over several of the node's pages.
    let (long, value) = ("x".repeat(480), "v".repeat(4000));
    for names in ["{a,b,c}".to_owned(), format!("b[100-199]{long}")] {
        curl(&["-X", "PUT", &dev.url(1, &format!("/v1/stream/{names}"))]);
        curl(&["-X", "PUT", "-d", &value, &dev.url(1, &format!("/v1/keys/{names}"))]);
        curl(&["-X", "POST", &dev.url(1, &format!("/v1/locks/{names}?ttl=10m"))]);
    }
    for (list, field) in [("streams", "name"), ("keys", "key"), ("locks", "name")] {
        let names = |query: &str| -> Vec<String> {
            let name = |line: &Value| line[field].as_str().expect("a name").trim_end_matches('x').to_owned();
            lines(&dev, &format!("/v1/{list}?{query}")).iter().map(name).collect()
        };
        assert_eq!(names("count=3"), ["a", "b", "b100"], "{list}");
        assert_eq!(names("prefix=b&count=1"), ["b"], "{list}");
        assert_eq!(names("prefix=b&after=b198z"), ["b199"], "{list}");
        assert_eq!(names("prefix=c&after=a"), ["c"], "{list}");
        let counts = ["", "prefix=b", "count=90", "count=0", "prefix=b2"].map(|query| names(query).len());
        assert_eq!(counts, [103, 101, 90, 0, 0], "{list}");
    }
}

#[test]
fn the_details_of_a_stream_agree_with_the_command() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "a/b", "--keep", "7d", "--keep-bytes", "1G"]).expect(0);
    dev.run_with(&["append", "--stream", "a/b"], b"one\ntwo\n").expect(0);
    dev.run(&["cursor", "set", "billing", "1", "--stream", "a/b"]).expect(0);
    dev.run(&["stream", "trim", "a/b", "--before", "1"]).expect(0);
    let info = dev.run(&["stream", "info", "a/b", "--json"]).expect(0).text();
    let info: Value = serde_json::from_str(&info).expect("JSON");
    let (listed, one) = (lines(&dev, "/v1/streams?details").remove(0), lines(&dev, "/v1/streams/a/b").remove(0));
    let common = ["name", "next_offset", "bytes", "keep", "keep_ms", "keep_bytes"];
    assert_eq!([fields(&listed, &common), fields(&one, &common)], [(); 2].map(|()| fields(&info, &common)));
    assert_eq!(fields(&one, &["first_offset", "more_cursors"]), json!([1, false]));
    assert_eq!(fields(&one["cursors"][0], &["name", "lag"]), json!(["billing", 1]));
    curl(&[&dev.url(1, "/v1/streams/a")]).expect(404);
}
