//! Safety rules for membership changes.
//!
//! A membership is in force as soon as its entry is appended, until the entry is truncated (Raft
//! paper 6). Only one change may be pending: the previous membership must be committed in the
//! leader's own term. Otherwise a change could build on a membership that is later truncated, or
//! two changes could overlap (thesis 4.1, and the erratum of 2015 on single-server changes).

use crate::errors::ProposeError;
use crate::types::Membership;

/// Checks whether `next` may follow `current`.
///
/// | current | next    | allowed when |
/// |---------|---------|---|
/// | plain   | plain   | at most one voter is added or removed (thesis 4.1); any learners |
/// | plain   | joint   | outgoing = current voters |
/// | joint   | plain   | same voters |
/// | joint   | joint   | never |
///
/// A learner may also be an outgoing voter: it votes until the joint membership is left.
pub(crate) fn check_next(current: &Membership, next: &Membership) -> Result<(), ProposeError> {
    let refuse = |reason| Err(ProposeError::MembershipUnsafe { reason });
    if next.voters.is_empty() {
        return refuse("it has no voters");
    }
    if next.learners.iter().any(|&learner| next.voters.contains(&learner)) {
        return refuse("a node is voter and learner at once");
    }
    match (current.is_joint(), next.is_joint()) {
        (false, false) if next.voters.symmetric_difference(&current.voters).count() > 1 => {
            refuse("several voters change without a joint membership")
        }
        (true, false) if next.voters != current.voters => refuse("it leaves the joint membership with other voters"),
        (false, true) if next.outgoing != current.voters => refuse("the outgoing voters are not those in force"),
        (true, true) => refuse("a change is under way already"),
        (false, _) | (true, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn membership(voters: &[u64], outgoing: &[u64]) -> Membership {
        Membership {
            voters: voters.iter().map(|&id| NodeId(id)).collect(),
            outgoing: outgoing.iter().map(|&id| NodeId(id)).collect(),
            ..Membership::default()
        }
    }

    #[test]
    fn several_voters_change_only_through_a_joint_membership() {
        let old = membership(&[1, 2, 3], &[]);
        let joint = membership(&[1, 2, 4], &[1, 2, 3]);
        let new = membership(&[1, 2, 4], &[]);
        assert!(check_next(&old, &new).is_err());
        assert!(check_next(&old, &joint).is_ok());
        assert!(check_next(&joint, &new).is_ok());
        assert!(check_next(&joint, &old).is_err());
        assert!(check_next(&joint, &joint).is_err());
        assert!(check_next(&old, &membership(&[1, 2, 4], &[1, 2])).is_err());
        assert!(check_next(&old, &membership(&[], &[1, 2, 3])).is_err());
        assert!(check_next(&old, &membership(&[1, 2, 3, 4], &[])).is_ok());
        assert!(check_next(&old, &membership(&[1, 3], &[])).is_ok());
    }
}
