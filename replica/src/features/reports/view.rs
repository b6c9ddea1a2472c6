//! A frozen copy of the tables, for reports that another thread computes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::effect::View;
use crate::features::archive::table::FileList;
use crate::features::list::Tables;
use crate::features::locks::table::Locks;
use crate::features::producers::KafkaProducer;
use crate::features::staged::table::TransactionalIds;
use crate::features::streams::table::Streams;
use crate::features::work::table::StreamCursors;
use crate::replica::Replica;

/// The replicated tables at one moment. The accessors are those of [`Replica`].
///
/// A view shares its rows with the replica, so it is cheap to take. It keeps the rows alive that
/// the replica replaces later, so drop it soon, and on another thread than the replica's.
#[derive(Debug)]
pub struct TableView {
    pub(crate) tables: Tables,
    view: View,
}

#[allow(missing_docs, reason = "`Replica` documents the accessors of the same names")]
impl TableView {
    #[must_use]
    pub fn view(&self) -> View {
        self.view
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.view.role == graven_raft::Role::Leader
    }

    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.tables.streams
    }

    #[must_use]
    pub fn stream_cursors(&self) -> &StreamCursors {
        self.tables.stream_cursors.visible()
    }

    #[must_use]
    pub fn locks(&self) -> &Locks {
        self.tables.locks.visible()
    }

    #[must_use]
    pub fn archive(&self) -> &Arc<FileList> {
        self.tables.archive.visible().list()
    }

    #[must_use]
    pub fn transactional_ids(&self) -> &TransactionalIds {
        self.tables.transactional_ids.visible()
    }

    #[must_use]
    pub fn kafka_producers(&self, streams: &BTreeSet<u64>) -> BTreeMap<u64, Vec<KafkaProducer>> {
        self.tables.producers.visible().of_streams(streams)
    }
}

impl Replica {
    /// Takes a view of the tables. Use it for any computation that may scan a whole table.
    #[must_use]
    pub fn table_view(&self) -> TableView {
        TableView { tables: self.tables.share(), view: self.view() }
    }
}
