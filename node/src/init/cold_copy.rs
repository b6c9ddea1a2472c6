//! The marker file for a rollback to a cold copy. In such a rollback, the data directories of all
//! nodes are replaced by older copies.
//!
//! The rollback may reuse offsets, so the file makes the cluster give its log a new
//! [history](graven_replica::histories) id at the next start. The file has one line with two words.
//! The first is the copied log's history id. The second is `keep-tokens` or `void-tokens`, and says
//! whether the access tokens stay valid.

use std::fs;
use std::io::ErrorKind;

use graven_protocol::FEATURE_LEVEL;
use graven_protocol::levels::stored::HISTORIES_LEVEL;
use graven_replica::histories::ColdCopy;
use graven_wal::{Options, RealDisk};

use super::InitError;
use super::recover::RecoverError;
use super::survivor::{Tokens, state_of};
use crate::config::NodeConfig;
use crate::disk::leftovers::open_without_leftovers;
use crate::disk::replace_file::replace_file;
use crate::errors::StartError;

/// Advice for a log that seems to have lost entries because a cold copy was unpacked over newer
/// files. The node cannot distinguish that case from a real loss.
#[doc(hidden)]
pub const OVER_NEWER_FILES: &str = "if all nodes were put back to a cold copy that was unpacked over their \
    directories, newer files have stayed behind: on each node, move the data directory away and unpack the copy again \
    (\"Cold copies\" in docs/operate/backup.md)";

/// Advice that must precede every repair, because repairing an unfinished copy can cut off records
/// that its original still has.
#[doc(hidden)]
pub const UNFINISHED_COPY: &str = "if this directory is a copy that has not run yet, repair nothing, and copy the \
    stopped original again with `rsync -a --delete --checksum`";

/// The advice for a directory with the files of two copies.
#[doc(hidden)]
#[must_use]
pub fn mixed_copies_advice() -> String {
    format!(
        "{UNFINISHED_COPY}; {OVER_NEWER_FILES}; otherwise move the files of the history that you do not want out of the \
        directory, first its segments, and then the checkpoints that `graven wal verify` lists"
    )
}

const FILE: &str = "cold-copy";
const KEEP_TOKENS: &str = "keep-tokens";
const VOID_TOKENS: &str = "void-tokens";

/// Marks the data directory of a stopped node as restored from a cold copy. Returns the names of
/// the access tokens that the cluster is going to revoke.
///
/// # Errors
/// [`RecoverError`]: the node runs, its log cannot be read, or its feature level is too low.
pub fn mark(config: &NodeConfig, tokens: Tokens) -> Result<Vec<String>, RecoverError> {
    let options = Options { segment_bytes: config.wal.segment_bytes, ..Options::default() };
    // Opening the log locks it, so the node cannot start until this function is done.
    let (wal, recovered) = open_without_leftovers(RealDisk::open(&config.data_dir), options)?;
    let state = state_of(&wal, &recovered)?;

    let in_force = state.members().ok_or(RecoverError::NoMembers)?.feature_level;
    if in_force > FEATURE_LEVEL {
        return Err(RecoverError::FeatureLevel { in_force });
    }
    if in_force < HISTORIES_LEVEL {
        return Err(RecoverError::NoHistories { in_force });
    }

    let (word, voided) = match tokens {
        Tokens::Keep => (KEEP_TOKENS, Vec::new()),
        Tokens::Void => (VOID_TOKENS, state.tokens()),
    };
    let path = config.data_dir.join(FILE);
    let line = format!("{} {word}\n", state.history());
    replace_file(&path, line.as_bytes(), 0o644).map_err(InitError::io("replace", &path))?;

    wal.close()?;
    Ok(voided)
}

/// Reads the marker file `cold-copy` at startup; `None` if the file does not exist.
pub(crate) fn read(config: &NodeConfig) -> Result<Option<ColdCopy>, StartError> {
    let cause = match fs::read_to_string(config.data_dir.join(FILE)).map(|text| parse(&text)) {
        Ok(Some(copy)) => return Ok(Some(copy)),
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(None),
        Ok(None) => "it is damaged".to_owned(),
        Err(cause) => match StartError::maybe_denied(&config.data_dir, "read the file `cold-copy` in", &cause) {
            Some(denied) => return Err(denied),
            None => cause.to_string(),
        },
    };

    let next = "delete it, and if the cluster has not run since the copy, repeat `graven recover --cold-copy`";
    Err(StartError::Read { dir: config.data_dir.clone(), cause: format!("the file {FILE}: {cause}; {next}") })
}

fn parse(text: &str) -> Option<ColdCopy> {
    let (history, word) = text.strip_suffix('\n')?.split_once(' ')?;
    let keeps_tokens = match word {
        KEEP_TOKENS => true,
        VOID_TOKENS => false,
        _ => return None,
    };
    Some(ColdCopy { history: history.parse().ok()?, keeps_tokens })
}
