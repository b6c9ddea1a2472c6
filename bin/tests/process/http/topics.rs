//! Whole topics and their groups: in commands, over HTTP and in the metrics.

use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::common::Dev;

/// These fields of each object in an array.
fn columns(rows: &Value, names: &[&str]) -> Value {
    let rows = rows.as_array().expect("an array").iter();
    rows.map(|row| names.iter().map(|name| row[name].clone()).collect::<Value>()).collect()
}

#[test]
fn a_topic_and_the_lag_of_its_groups_are_described_whole() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let run = |command: &str| dev.run(&command.split(' ').collect::<Vec<_>>()).expect(0).text();
    let json_of = |command: &str| serde_json::from_str::<Value>(&run(command)).expect("JSON");
    let get = |path: &str| curl(&[&dev.url(1, path)]);
    let lines = |path: &str| -> Value {
        get(path).expect(200).body.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")).collect()
    };
    run("stream create shop --partitions 3");
    for (stream, records) in
        [("shop", "a\nb\n"), ("shop/1", "c\nd\ne\n"), ("shop/2", "f\ng\nh\ni\n"), ("shop/3", "j\n")]
    {
        dev.run_with(&["append", "--stream", stream], records.as_bytes()).expect(0);
    }
    run("stream trim shop/2 --before 1");
    run("cursor set audit 2 --stream shop/1");
    let taken = curl(&[&dev.url(1, "/v1/work/billing?stream=shop/1&lease=10m"), "-d", ""]).expect(200).json();
    assert_eq!(taken["offset"], 0);

    for info in [json_of("stream info shop --json"), get("/v1/streams/shop").expect(200).json()] {
        let partitions = columns(&info["partitions"], &["partition", "first_offset", "next_offset", "bytes"]);
        assert_eq!((partitions, &info["records"]), (json!([[0, 0, 2, 2], [1, 0, 3, 3], [2, 1, 4, 4]]), &json!(8)));
        let groups = columns(&info["groups"], &["name", "kind", "state", "members", "lag", "uncommitted"]);
        assert_eq!(groups, json!([["audit", "cursor", "Empty", 0, 6, 2], ["billing", "queue", "Stable", 1, 8, 2]]));
    }
    let text = run("stream info shop").split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("all - - 8 9") && text.contains("billing queue Stable 1 8"), "{text}");
    let billing = get("/v1/groups/billing?topic=shop").expect(200).json();
    assert_eq!(columns(&billing["partitions"], &["offset", "lag"]), json!([[null, 2], [0, 3], [null, 3]]));
    assert_eq!(billing["partitions"][1]["unfinished"][0]["state"], "held");
    assert_eq!(columns(&lines("/v1/groups?lagging"), &["name", "lag"]), json!([["billing", 8], ["audit", 6]]));
    assert_eq!(columns(&lines("/v1/cursors?topic=shop"), &["name", "lag"]), json!([["audit", 6], ["billing", 8]]));
    assert_eq!(lines("/v1/cursors?topic=shop&partition=2"), json!([]));
    for path in ["cursors?topic=shop&partition=3", "groups/other?topic=shop", "groups?topic=other"] {
        get(&format!("/v1/{path}")).expect(404);
    }
    for path in ["groups", "groups?topic=shop&lagging", "cursors?topic=shop&stream=shop", "cursors?partition=1"] {
        get(&format!("/v1/{path}")).expect(400);
    }

    // `shop/3` only looks like a partition.
    for topics in [json_of("stream list --topics --json")["topics"].clone(), lines("/v1/topics")] {
        let topics = columns(&topics, &["name", "partitions", "appended", "kept_records"]);
        assert_eq!(topics, json!([["shop", 3, 9, 8], ["shop/3", 1, 1, 1]]));
    }
    let places = columns(&json_of("stream list --json")["streams"], &["topic", "partition"]);
    assert_eq!(places, json!([["shop", 0], ["shop", 1], ["shop", 2], [null, null]]));
    let metrics = get("/metrics").expect(200).body;
    for line in [
        r#"graven_group_lag_records{topic="shop",group="audit"} 6"#,
        r#"graven_group_members{topic="shop",group="billing"} 1"#,
        r#"graven_topic_appended_records_total{topic="shop"} 9"#,
    ] {
        assert!(metrics.contains(line), "{line} is missing: {metrics}");
    }

    // Records that the log has lost are no lag of a partition without a commit.
    run("trim --before 2");
    let info = json_of("stream info shop --json");
    assert_eq!((&info["records"], &info["groups"][0]["lag"]), (&json!(6), &json!(4)));
}
