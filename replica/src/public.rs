//! Public modules that re-export items from several folders. Code in this crate imports the items
//! from their folders instead.

/// The archive: files that hold the live records of the oldest part of the log, so that the oldest
/// segments can be deleted.
pub mod archive {
    pub use crate::features::archive::holders::{ArchiveReport, ArchiveTask};
    pub use crate::features::archive::table;
    pub use crate::features::archive::timing::{Demand, Timing};
    pub use crate::features::retention::survey::{Excess, SizeSurvey};
    pub use crate::workers::archive::archiver::{Archiver, Peers, Placement, Round};
    pub use crate::workers::archive::reader::{RecordReadError, RecordReader};
    pub use crate::workers::archive::size_survey::SizeSurveyor;
    pub use crate::workers::archive::{archiver, file, live, plan, reach, reader, remote};

    // Former names.
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::workers::archive::archiver::{self as keeper, ArchiveKeeper};
}

/// The bucket: a continuous backup, and a home for the files of the [`archive`].
pub mod bucket {
    pub use crate::features::archive::findings::{Findings, Problem};
    pub use crate::features::archive::object_names::{BaseName, LogName, Name, folder};
    pub use crate::features::archive::uploads::BucketCommand;
    pub use crate::features::bucket::task::{BucketTask, RepairTask};
    pub use crate::workers::bucket::files::FileUploads;
    pub use crate::workers::bucket::listing::Listing;
    pub use crate::workers::bucket::missing::{Coverage, MissingRecords, missing_since};
    pub use crate::workers::bucket::objects::Base;
    pub use crate::workers::bucket::repair::Repairs;
    pub use crate::workers::bucket::restore;
    pub use crate::workers::bucket::store::{BucketError, Pending, Store};
    pub use crate::workers::bucket::uploader::{BucketUploader, Progress, Settings, Time};

    /// The former name of [`BucketUploader`].
    #[deprecated = "renamed to `BucketUploader`"]
    pub type BucketKeeper<D> = BucketUploader<D>;

    /// The former name of [`FileUploads`].
    #[deprecated = "renamed to `FileUploads`"]
    pub type FilesLane = FileUploads;
}

/// Kafka's consumer groups. Their committed offsets are stored as [stream cursors](work).
pub mod groups {
    pub use crate::features::groups::{members, stored, table};
    pub use crate::features::work::group_commands as commands;
}

/// Scheduled records, which are appended to their stream when they are due.
pub mod scheduled {
    pub use crate::features::streams::schedule::Schedule;
    pub use crate::workers::mover;

    /// The leader's handling of scheduled records: it accepts them, and moves those that are due.
    pub mod leader {
        #[allow(deprecated)]
        pub use crate::features::deliveries::Survey;
        pub use crate::features::deliveries::{DeliveryInput, Move};
        pub use crate::features::scheduled::leader::{CreateHidden, Scheduling};
    }

    // A former name.
    #[doc(hidden)]
    pub use leader as judge;
}

/// Streams: named, independently numbered sequences of records within the log.
pub mod streams {
    pub use crate::features::streams::{removals, table, trim};
    pub use crate::features::topics::{first_append, stream_commands as commands};
    pub use crate::workers::streams::{directory, merge, part, reader, set, time_search, usage};
}

/// Topics, which are streams with partitions, and Kafka's idempotent producers.
pub mod topics {
    pub use crate::features::producers;
    pub use crate::features::topics::{commands, stamps};
}

/// Work queues: the cursors of streams, with their leases, retries and dead letters.
pub mod work {
    pub use crate::features::work::{commands, order, queue, table, topic};
}
