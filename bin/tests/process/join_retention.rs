//! A new node gets the retention of the running members, however old the administrator's files are.

use graven::config::NodeConfig;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::bare_cluster::Bare;
use crate::common::{Done, SMALL_SEGMENTS, free_base_port, run, seeded};

/// Replaces the retention in a node's file with a random one, and returns the configuration.
fn draw_retention(bare: &Bare, node: u16, random: &mut StdRng) -> NodeConfig {
    let choices: [&[&str]; 3] = [
        &["", "retention.bytes = '1M'", "retention.bytes = '100G'"],
        &["", "retention.age = '1500ms'", "retention.age = '30d'\nretention.share = 0.5"],
        &["", "archive.after = 'never'", "archive.after = '1h'"],
    ];
    let drawn = choices.map(|lines| *lines.choose(random).expect("choices")).join("\n");

    let file = bare.path(node, "graven.toml");
    let mut table: toml::Table = std::fs::read_to_string(&file).expect("read").parse().expect("TOML");
    table.retain(|section, _| section != "retention" && section != "archive");
    table.extend(drawn.parse::<toml::Table>().expect("TOML"));
    std::fs::write(&file, table.to_string()).expect("written");
    NodeConfig::load(file).expect("valid")
}

fn join(bare: &Bare, node: u16, options: &[&str]) -> (NodeConfig, Done) {
    let name = format!("n{node}=127.0.0.1:{}", free_base_port(1));
    let init = ["init", "-q", "--dir", bare.dir.to_str().expect("UTF-8"), "--join", &name];
    let done = run(init.iter().chain(options)).expect(0);
    (NodeConfig::load(bare.path(node, "graven.toml")).expect("valid"), done)
}

/// The more generous of two limits, of which `None` keeps everything.
fn larger<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    Some(first?.max(second?))
}

#[test]
fn a_new_node_deletes_nothing_that_a_running_member_would_keep() {
    let mut random = seeded();
    for _ in 0..4 {
        let mut bare = Bare::made(2, &[SMALL_SEGMENTS]);
        let [n1, n2] = [1, 2].map(|node| draw_retention(&bare, node, &mut random));
        bare.start(1, &[]);
        bare.start(2, &[]);

        // The nodes have read their files, which now stand for the administrator's old copies.
        draw_retention(&bare, 1, &mut random);
        let mut number = 2;
        let new = crate::common::wait_for("both members to answer", || {
            number += 1;
            let (new, done) = join(&bare, number, &["--json"]);
            done.text().contains(r#""retention_from":["n1","n2"]"#).then_some(new)
        });

        assert_eq!(new.retention.bytes, larger(n1.retention.bytes, n2.retention.bytes));
        assert_eq!(new.retention.age, larger(n1.retention.age, n2.retention.age));
        assert_eq!(new.archive.after, larger(n1.archive.after, n2.archive.after));

        let (asked, _) = join(&bare, number + 1, &["--set", "retention.bytes=2M"]);
        assert_eq!(asked.retention.bytes, Some(2 << 20));
    }
}

#[test]
fn a_retention_that_no_member_confirms_is_kept_with_a_warning() {
    let bare = Bare::made(1, &[SMALL_SEGMENTS, "retention.bytes=1M"]);
    let (new, done) = join(&bare, 2, &["--timeout", "100ms"]);
    assert_eq!(new.retention.bytes, Some(1 << 20));
    assert!(done.stderr.contains("no running member has confirmed"), "{}", done.stderr);
}

#[test]
fn the_retention_of_another_cluster_is_not_taken() {
    let other = crate::common::Dev::start(1, &[SMALL_SEGMENTS, "retention.bytes=1M"]);
    let bare = Bare::made(1, &[SMALL_SEGMENTS]);
    let (new, done) = join(&bare, 2, &["--client", other.client.to_str().expect("UTF-8")]);
    assert_eq!(new.retention.bytes, None);
    assert!(done.stderr.contains("no running member has confirmed"), "{}", done.stderr);
}
