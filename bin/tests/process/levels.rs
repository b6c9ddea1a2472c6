//! Golden backups of every feature level, each with a checkpoint and with entries.
//!
//! `GRAVEN_RECORD_WITH=PROGRAM` lets a node of that program write the backup of a new level.

use std::fs;
use std::path::Path;

use graven_protocol::FEATURE_LEVEL;
use graven_protocol::levels::MIN_LEVEL;
use graven_snapshot::Checkpoint;

use crate::bare_cluster::Bare;
use crate::common::{Done, free_base_port, run, wait_for};

/// Commands that fill the tables, each with a command that shows its effect. `@` stands for a name,
/// and each gets one line as its input.
const WRITES: [(&str, &str); 18] = [
    ("append", "read"),
    ("cursor set @ 1", "cursor get @"),
    ("fence set 7", "fence get"),
    ("key put @ value", "key get @"),
    ("certs token @ --role read", "certs token list"),
    ("certs token @-only --role read --only shop/", "certs token list"),
    ("lock @ -- true", "lock @ -- echo free"),
    ("append --stream @", "read --stream @"),
    ("cursor set reader 0 --stream @", "cursor get reader --stream @"),
    ("cursor skip reader 0 --stream @", "read --stream @/failed"),
    ("stream create @-topic --partitions 3", "read --topic @-topic --partition 2"),
    ("stream create @-table --compact", "read --stream @-table"),
    ("append --topic @-table --key k", "read --topic @-table"),
    ("append --stream @ --in 0s", "read --stream @"),
    ("append --stream @-old", "read --stream @-old"),
    ("stream trim @-old --before 1", "read --stream @-old"),
    ("append --stream @-gone", "read --prefix @-gone"),
    ("stream drop @-gone", "read --prefix @-gone"),
];

fn typed(bare: &Bare, line: &str) -> Done {
    bare.run(&Vec::from_iter(line.split(' ')), b"record\n")
}

fn transcript<'a>(bare: &Bare, questions: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(questions.map(|line| format!("$ {line}\n{}", typed(bare, line).expect(0).text()))).concat()
}

#[test]
fn a_backup_of_every_level_gives_the_answers_of_the_node_that_wrote_it() {
    for level in 1..=FEATURE_LEVEL {
        println!("level {level}");
        let golden = format!("{}/testdata/levels/{level}", env!("CARGO_MANIFEST_DIR"));
        if let Ok(program) = std::env::var("GRAVEN_RECORD_WITH")
            && !Path::new(&golden).exists()
        {
            record(&program, level, &golden);
        }

        let checkpoint = fs::read(format!("{golden}/checkpoint")).expect("each level has a golden backup");
        let state = Checkpoint::decode(&checkpoint).expect("a checkpoint").state;
        let again = graven_replica::state_again(&state).expect("a state");
        // A lower level may have an older encoding, and is compared in the current one.
        let expected = if level < MIN_LEVEL { graven_replica::state_again(&again).expect("a state") } else { state };
        assert!(again == expected, "the tables are written differently");

        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("restored");
        let node = format!("--node=n1=127.0.0.1:{}", free_base_port(1));
        run(["restore", &golden, "--keep-tokens", &node, &format!("--dir={}", dir.display()), "--set", SEGMENTS])
            .expect(0);
        let mut bare = Bare::over(dir, 1, temp);
        bare.start(1, &[]);

        let answers = fs::read_to_string(format!("{golden}/answers.txt")).expect("the answers");
        assert_eq!(transcript(&bare, answers.lines().filter_map(|line| line.strip_prefix("$ "))), answers);
    }
}

fn record(program: &str, level: u32, golden: &str) {
    let mut bare = Bare::made(1, &[SEGMENTS]);
    bare.start(1, &["sh", "-c", r#"shift; exec "$0" "$@""#, program]);
    wait_for("a leader", || bare.leader());

    let mut questions = Vec::new();
    let mut write_all = |name: &str| {
        for (write, question) in WRITES {
            typed(&bare, &write.replace('@', name)).expect(0);
            questions.push(question.replace('@', name));
        }
    };
    write_all("early");
    bare.run(&["append"], &[b'x'; 70_000]).expect(0);
    let end = typed(&bare, "append").expect(0).text();
    let (_, last) = end.trim().split_once("..").expect("a range");
    typed(&bare, &format!("snapshot put state --offset {last}")).expect(0);
    typed(&bare, &format!("trim --force --before {last}")).expect(0);
    wait_for("the trim", || (!bare.path(1, "data/0000000000000001.seg").exists()).then_some(()));
    write_all("late");

    let ask = || transcript(&bare, questions.iter().map(String::as_str));
    let answers = wait_for("the delayed record", || Some(ask()).filter(|answers| *answers == ask()));
    assert_eq!(bare.says(1, "feature_level"), level);
    bare.run(&["backup", golden], b"").expect(0);
    fs::write(format!("{golden}/answers.txt"), answers).expect("written");
}

const SEGMENTS: &str = "wal.segment_bytes=64K";
