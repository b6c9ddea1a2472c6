//! The reserve of a full disk: a segment that records never take, so that votes and control entries
//! have space.

use graven_frame::Kind;
use graven_replica::{DiskJob, FileOp};

use super::{Checked, violated};

/// Checks `jobs`, which `node` ran. `before` and `after` say whether the reserved segment existed.
///
/// # Errors
/// Records used it.
pub fn kept(node: u64, before: bool, after: bool, jobs: &[DiskJob]) -> Checked {
    let is_records = |job: &DiskJob| {
        // The install of a checkpoint writes no frames. Like a trim, it frees space.
        let installs = matches!(job.file_op, Some(FileOp::Install(_)));
        !installs
            && job.hard_state.is_none()
            && job.frames.iter().all(|frame| matches!(frame.header().kind, Kind::Records | Kind::Cursor | Kind::Staged))
    };
    if before && !after && jobs.iter().all(is_records) {
        return violated(
            "reserve",
            format!("records used the last segment that node {node} reserves for votes and trims"),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use graven_raft::{HardState, Index, Term};

    use super::super::testing::{frame, group};
    use super::*;

    #[test]
    fn records_that_take_the_reserve_are_seen() {
        let frames = vec![frame(None, 1, &[group(9, 1, &["a"])])];
        let records = DiskJob { sequence: 1, commit: Index::ZERO, hard_state: None, frames, file_op: None };
        let vote = DiskJob { hard_state: Some(HardState { term: Term(2), vote: None }), ..records.clone() };
        kept(1, true, true, std::slice::from_ref(&records)).expect("reserve exists");
        kept(1, false, false, std::slice::from_ref(&records)).expect("reserve was missing before");
        kept(1, true, false, &[records.clone(), vote]).expect("vote may use the reserve");
        kept(1, true, false, &[records]).expect_err("records must not use the reserve");
    }
}
