//! The cursors of new partitions.

use graven_protocol::ErrorCode;
use graven_protocol::stream_retention::Keep;
use graven_protocol::topics::ChangeTopic;

use super::Cluster;
use crate::features::topics::commands::TopicCommand;
use crate::features::work::table::{CursorChange, STREAM_CURSORS_BYTES_MAX};
use crate::offsets::StreamOffset;
use crate::{Rejection, RequestId};

impl Cluster {
    fn refuses_growth(&mut self, partitions: u32) -> bool {
        let change = ChangeTopic { id: 1, partitions: Some(partitions), ..ChangeTopic::default() };
        self.node.replica.submit(self.node.now, RequestId(1), "", TopicCommand::Change(change));
        self.node.settle();

        let answer = self.node.answers.pop().expect("answered");
        let is_unchanged = self.node.replica.streams().named("orders/1").is_none();
        is_unchanged && matches!(answer, Err(Rejection::Failed(failure)) if failure.code == ErrorCode::Conflict)
    }
}

#[test]
fn a_new_partition_gets_the_cursors_whatever_the_retention() {
    let mut cluster = Cluster::new(Keep::AsLog);
    cluster.cursor(1, "billing", CursorChange::Create(StreamOffset(5)));
    cluster.grow(2);
    assert!(cluster.has_cursor(2, "billing"));
}

#[test]
fn a_growth_whose_cursors_do_not_fit_is_refused() {
    let mut cluster = Cluster::new(Keep::UntilRead);
    for nth in 0..17 {
        cluster.cursor(1, &format!("c{nth}"), CursorChange::Create(StreamOffset::ZERO));
    }
    assert!(cluster.refuses_growth(1024), "too many for one entry");

    cluster.node.replica.tables.stream_cursors.change(|cursors| cursors.bytes = STREAM_CURSORS_BYTES_MAX - 1000);
    assert!(cluster.refuses_growth(2), "too many for the table");
}
