//! Private parts of the node that the commands and the daemon use. Not a stable interface.

pub use crate::disk::calls::{free_bytes, with_timeout};
pub use crate::disk::dir_entries::{create_dirs, names_in};
pub use crate::disk::leftovers::{check_may_cut, find_leftovers, foreign_checkpoints, open_without_leftovers};
pub use crate::disk::newest_segment::{NEWEST_SEGMENT_FILE, find_lost_segment, forget_newest_segment};
pub use crate::disk::replace_file::replace_file;
pub use crate::disk::users_file::{UsersFile, replace_users_file};
pub use crate::disk::volume::{CacheMode, Completed, Drives, Hazard, Mount, Volume, is_remote};
pub use crate::errors::denial_in;
pub use crate::errors::log_place::STDERR_FILE;
pub use crate::init::running_retention::RunningRetention;
pub use crate::process::{ProcessStat, ProcessStatus};
pub use crate::service::status::fields::{
    ADVERTISED, ARCHIVE_FIELDS, ARCHIVE_MISSING_FILES, BUCKET_LISTS, BUCKET_NUMBERS, BUCKET_PROBLEM, BUCKET_URL,
    CERTIFICATE_AUTHORITY, CERTIFICATE_WARNING, COMMIT_PROBLEM, FIELDS as STATUS_FIELDS, FIRST_CERTIFICATE_EXPIRES,
    MACHINE_PROBLEM, MACHINE_STATE, NEWEST_NODE_ID, OLD_AUTHORITY_CLIENTS, OLD_AUTHORITY_CONNECTIONS, RECENT_ELECTIONS,
    RECENT_WRITE_US, ROUND_TRIP_MS, SHARED_SETTINGS, StatusField, TRANSACTION_FIELDS, TRUSTED_AUTHORITIES,
};
pub use crate::start::open::{check_certificate, check_may_start};

/// Whether the node was compiled with optimisation, as it is with `--release`.
pub const IS_OPTIMISED: bool = !cfg!(unoptimised);

/// The thread that writes the log. It is exported so that `graven bench` can measure it in
/// isolation.
pub mod log_thread {
    pub use crate::threads::log::{LogInput, LogMeasures, LogReport, run};
}
