//! Which new streams the undo of a creation drops.

use graven_protocol::first_append::UndoCreation;

use super::*;

const NAME: &str = "report";

fn open(cluster: &mut Cluster) -> u64 {
    match cluster.submit(StreamCommand::Create(NewStream { name: NAME.to_owned(), ..NewStream::default() })) {
        Answer::StreamOpened { id, .. } => id,
        other => panic!("{other:?}"),
    }
}

fn survives_undo<T>(meanwhile: impl FnOnce(&mut Cluster, u64) -> T) -> bool {
    let mut cluster = Cluster::new(Keep::Forever);
    let id = open(&mut cluster);
    meanwhile(&mut cluster, id);

    cluster.submit(UndoCreation { name: NAME.to_owned(), id });
    cluster.node.replica.streams().named(NAME).is_some()
}

#[test]
fn only_a_stream_that_nobody_has_used_is_dropped() {
    assert!(!survives_undo(|_, _| ()));

    assert!(survives_undo(|cluster, _| open(cluster)));
    assert!(survives_undo(|cluster, _| cluster.fill(NAME)));

    let changes = StreamChanges { keep: Some(Keep::Forever), ..StreamChanges::default() };
    assert!(survives_undo(|cluster, id| cluster.submit(StreamCommand::Set { id, changes })));

    let commit = |id| GroupCommand::new("group".to_owned(), GroupChange::Commit(vec![(id, Committed::default())]));
    assert!(survives_undo(|cluster, id| cluster.submit(commit(id))));
}

/// The node checks the caller's right to the name, and not to the id.
#[test]
fn an_undo_under_another_name_drops_nothing() {
    let mut cluster = Cluster::new(Keep::Forever);
    let id = open(&mut cluster);

    cluster.submit(UndoCreation { name: "orders".to_owned(), id });
    assert!(cluster.node.replica.streams().named(NAME).is_some());
}

#[test]
fn a_commit_in_a_dropped_stream_is_refused() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.submit(StreamCommand::Drop(1));

    let commit = GroupCommand::new("group".to_owned(), GroupChange::Commit(vec![(1, Committed::default())]));
    cluster.node.replica.submit(cluster.node.now, RequestId(1), "", commit);
    cluster.node.settle();
    assert!(matches!(cluster.node.answers.pop(), Some(Err(Rejection::StreamGone))));
}
