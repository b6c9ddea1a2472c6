//! The log of each node records irreversible changes with their time.

use crate::bare_cluster::{Bare, SMALL_SEGMENTS};
use crate::common::wait_for;

#[test]
fn every_node_logs_trims_and_deletions_once_and_the_leader_who_asked() {
    let mut bare = Bare::made(3, &[SMALL_SEGMENTS]);
    bare.start_all();
    bare.run(&["append"], b"one\ntwo\nthree\n").expect(0);
    bare.run(&["append", "--stream", "orders"], b"four\n").expect(0);
    bare.run(&["stream", "drop", "orders"], b"").expect(0);
    bare.run(&["certs", "token", "ci", "--role", "read"], b"").expect(0);
    bare.run(&["certs", "token", "revoke", "ci"], b"").expect(0);
    bare.run(&["cursor", "set", "old", "1"], b"").expect(0);
    bare.run(&["cursor", "drop", "old"], b"").expect(0);
    bare.run(&["trim", "--before", "2"], b"").expect(0);
    let lines = [
        r#"the stream "orders" was dropped"#,
        r#"access token "ci" was created, with the role read"#,
        r#"access token "ci" was revoked"#,
        r#"the cursor "old" was deleted"#,
        "the log was trimmed: it begins at offset 2, it began at 0 before",
    ];
    for node in 1..=3 {
        for line in lines {
            wait_for("the line in the node's log", || bare.words(node).contains(line).then_some(()));
            assert_eq!(bare.words(node).matches(line).count(), 1, "{line}");
        }
    }
    let asked = "asked for: trim, log before 2";
    let told = (1..=3).filter(|node| bare.words(*node).contains(asked)).count();
    assert_eq!(told, 1, "the leader says who asked");
}
