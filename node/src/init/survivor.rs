//! Converts the log of a node that survived the loss of a majority into the log of a new cluster;
//! see [`super::recover`].

use graven_frame::{Frame, Kind};
use graven_protocol::FEATURE_LEVEL;
use graven_raft::Index;
use graven_replica::disk::restore;
use graven_replica::disk::restore::RestoreError;
use graven_replica::features::replay::ReplayedState;
use graven_replica::features::streams::table::encode_excluded;
use graven_replica::features::work::table::encode_outage;
use graven_replica::membership::{Member, MemberRole, Members};
use graven_snapshot::body::{self, BodyError, BodyReader, BodyWriter, Header};
use graven_snapshot::{Checkpoint, CheckpointError, Flaw};
use graven_wal::repair::Marker;
use graven_wal::{Disk, HardState, Identity, LogBase, Options, Recovered, Wal, change_identity};

use super::next_entry;
use super::recover::RecoverError;
use super::survivor_archive::{SurvivorArchive, examine};
use crate::disk::leftovers::open_without_leftovers;

/// A surviving node's log while it is converted to a new cluster. The node cannot start with this
/// log until [`SurvivorLog::settle`] completes the conversion.
#[derive(Debug)]
pub struct SurvivorLog<D: Disk> {
    wal: Wal<D>,
    /// The highest node id in the old cluster's memberships.
    pub newest_id: u64,
    index: Index,
}

impl<D: Disk> SurvivorLog<D> {
    /// Moves the log to the new cluster: gives it the identity `wanted`, and appends a membership
    /// with this node as the only member. If an earlier run was interrupted, the identity that the
    /// earlier run chose is used instead.
    ///
    /// `me` builds this node's member record, and `now_ms` is the time in milliseconds since 1970.
    /// After a crash at any point, the next call continues.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub fn adopt(
        disk: D,
        options: Options,
        wanted: Identity,
        me: impl FnOnce(&Identity) -> Member,
        now_ms: u64,
    ) -> Result<SurvivorLog<D>, RecoverError> {
        SurvivorLog::adopt_with(disk, options, (wanted, Tokens::Keep), me, now_ms).map(|(log, _)| log)
    }

    /// Like [`SurvivorLog::adopt`], but `tokens` selects whether access tokens are kept or revoked.
    /// Also returns the names of the tokens that this call revoked.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub fn adopt_with(
        disk: D,
        options: Options,
        (wanted, tokens): (Identity, Tokens),
        me: impl FnOnce(&Identity) -> Member,
        now_ms: u64,
    ) -> Result<(SurvivorLog<D>, Vec<String>), RecoverError> {
        check_room(&disk, wanted.cluster)?;
        let (mut wal, recovered) = change_identity::change_identity(disk, options, wanted)?;
        rename_checkpoints(wal.disk(), recovered.identity.cluster)?;
        rename_snapshots(wal.disk(), recovered.identity.cluster)?;

        let mut state = state_of(&wal, &recovered)?;
        let mut voided = Vec::new();
        if tokens == Tokens::Void {
            state.void_tokens();
            voided = state.tokens();
        }

        let mut first: Vec<_> = state.prohibitions().iter().map(|body| (Kind::Session, body.clone())).collect();
        first.extend(state.group_dismissals(now_ms).into_iter().map(|body| (Kind::COMMAND, body)));
        if let SurvivorArchive::Earlier(entry) = examine(&wal, &recovered)? {
            first.push((Kind::RESERVE_COMMAND, entry));
        }
        let (members, index) = force_new_cluster(&mut wal, &recovered, me(&recovered.identity), first, now_ms)?;
        Ok((SurvivorLog { wal, newest_id: members.newest_id(), index }, voided))
    }

    /// Removes the marker file that records the truncation of a damaged log tail, if the file
    /// exists. A node without peers cannot fetch the lost entries anyway.
    ///
    /// # Errors
    /// I/O errors.
    pub fn forget_lost_end(&self) -> Result<(), RecoverError> {
        Ok(Marker::remove(self.wal.disk())?)
    }

    /// Durably completes the move to the new cluster, so that the node can start, and closes the
    /// log. Returns the index of the new membership entry.
    ///
    /// # Errors
    /// I/O errors.
    pub fn settle(mut self) -> Result<u64, RecoverError> {
        change_identity::finish(&mut self.wal)?;
        self.wal.close()?;
        Ok(self.index.0)
    }
}

/// What a recovery does with the access tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tokens {
    /// All tokens stay valid, even those whose revocation the surviving node has missed.
    Keep,
    /// All tokens are revoked.
    Void,
}

/// The replicated state at the end of the log.
pub(super) fn state_of<D: Disk>(wal: &Wal<D>, recovered: &Recovered) -> Result<ReplayedState, RecoverError> {
    let reader = wal.reader();
    let checkpoint = restore::restore(wal.disk(), recovered, &reader)?.0.checkpoint;
    let index = checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.base.index);
    let mut state = ReplayedState::new(checkpoint.as_ref()).map_err(|cause| RestoreError::State { index, cause })?;
    for index in index + 1..=wal.tail().index {
        state
            .push(&reader.frame(index).map_err(RestoreError::Read)?)
            .map_err(|_| RestoreError::Contradicted { index })?;
    }
    Ok(state)
}

/// Checks that the log can be moved to the new cluster `cluster`, and returns the identity that the
/// log would get. Changes nothing beyond the normal recovery on opening the log.
///
/// # Errors
/// [`RecoverError`]: there is nothing to recover, or the log cannot be opened.
pub fn new_identity<D: Disk>(disk: &D, options: &Options, cluster: u128) -> Result<Identity, RecoverError> {
    let (wal, recovered) = open_without_leftovers(disk.clone(), options.clone())?;
    let members = members_of(&wal, &recovered)?;
    wal.close()?;

    if members.feature_level > FEATURE_LEVEL {
        return Err(RecoverError::FeatureLevel { in_force: members.feature_level });
    }
    if is_alone(&members, recovered.identity.node) {
        return Err(RecoverError::Alone);
    }

    let identity = recovered.identity;
    // Only the cluster id changes, which is enough to lock out old copies of the data directory.
    // The node keeps its id and incarnation: nodes that join later replay the old memberships, and
    // would refuse a leader whose id or incarnation differs from those memberships.
    Ok(Identity { cluster, ..identity })
}

fn is_alone(members: &Members, node: u64) -> bool {
    let membership = members.membership();
    membership.outgoing.is_empty() && membership.voters.into_iter().map(|voter| voter.0).eq([node])
}

/// The newest membership in the log or its checkpoint, committed or not.
fn members_of<D: Disk>(wal: &Wal<D>, recovered: &Recovered) -> Result<Members, RecoverError> {
    let reader = wal.reader();
    let (restored, _) = restore::restore(wal.disk(), recovered, &reader)?;
    restore::newest_members(recovered, &reader, &restored)?.ok_or(RecoverError::NoMembers)
}

/// Rewrites the checkpoints with the new cluster's id. Damaged checkpoints are skipped; the node
/// sets them aside at its next startup.
fn rename_checkpoints<D: Disk>(disk: &D, cluster: u128) -> Result<(), RecoverError> {
    for index in graven_snapshot::stored(disk)? {
        match graven_snapshot::load(disk, index) {
            Ok(found) if found.cluster == cluster => {}
            Ok(found) => graven_snapshot::save(disk, &Checkpoint { cluster, ..found })?,
            Err(CheckpointError::Flawed { flaw, .. }) if !matches!(flaw, Flaw::Newer { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Checks that the disk has space for a copy of the largest snapshot. Recovery rewrites each
/// snapshot with the new cluster's id, one at a time.
fn check_room<D: Disk>(disk: &D, cluster: u128) -> Result<(), RecoverError> {
    let others = body::stored(disk)?.into_iter().filter_map(|stored| stored.info.ok());
    let wanted = others.filter(|info| info.header.cluster != cluster).map(|info| info.file_bytes()).max().unwrap_or(0);
    match disk.free_bytes() {
        Ok(free) if free < wanted => Err(RecoverError::NoRoom { wanted, free }),
        // Continue if there is enough disk space. Also continue if the free space is unknown,
        // although copying a snapshot may then fail.
        _ => Ok(()),
    }
}

/// Rewrites the application snapshots with the new cluster's id. Nodes ignore snapshots with
/// another id, and no other node could supply replacements. Damaged snapshots keep the old id.
fn rename_snapshots<D: Disk>(disk: &D, cluster: u128) -> Result<(), RecoverError> {
    for stored in body::stored(disk)? {
        match stored.info {
            Ok(info) if info.header.cluster != cluster => {}
            _ => continue,
        }
        match rename_snapshot(disk, &stored.file, cluster) {
            Err(error) if !error.is_damage() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Copies a snapshot with the new cluster's id. The copy replaces the file atomically.
fn rename_snapshot<D: Disk>(disk: &D, file: &str, cluster: u128) -> Result<(), BodyError> {
    let mut from = BodyReader::open(disk, file)?;
    let info = from.info().clone();
    let options = body::Options { expected_bytes: Some(info.bytes), ..body::Options::default() };
    let mut to = BodyWriter::create(disk, Header { cluster, ..info.header }, options)?;
    while let Some(chunk) = from.next_chunk()? {
        to.put(&chunk)?;
    }
    to.finish().map(drop)
}

/// Durably appends a membership entry with this node as the only member, unless an interrupted run
/// has already appended that entry. Returns the members and the entry's index.
fn force_new_cluster<D: Disk>(
    wal: &mut Wal<D>,
    recovered: &Recovered,
    me: Member,
    first: Vec<(Kind, Vec<u8>)>,
    now_ms: u64,
) -> Result<(Members, Index), RecoverError> {
    let before = members_of(wal, recovered)?;
    let identity = recovered.identity;
    if is_alone(&before, identity.node) {
        // An interrupted recovery has already appended the new membership entry.
        return Ok((before, Index(recovered.memberships.last().copied().unwrap_or(recovered.last_index))));
    }

    // Keep the member with the highest id, marked as removed. Then no id is reused, even if the
    // file that records the highest assigned id is lost.
    let newest = before.nodes.iter().max_by_key(|member| member.id).filter(|member| member.id != me.id).cloned();
    let removed = newest.map(|member| Member { role: MemberRole::Removed, ..member });
    let nodes: Vec<Member> = std::iter::once(me).chain(removed).collect();
    let mut members = Members { nodes, feature_level: before.feature_level };
    members.nodes.sort_by_key(|member| member.id);

    let term = recovered.hard_state.term.max(recovered.last_term) + 1;
    wal.set_hard_state(HardState { term, vote: Some(identity.node) })?;

    let tail = wal.tail();
    // The membership entry comes last, because a rerun takes that entry as proof that the other
    // entries were written.
    let mut frames = Vec::new();
    let mut founded = tail;
    for (kind, body) in first.into_iter().chain([(Kind::Membership, members.encode_voiding_sessions()?)]) {
        let frame = next_entry(&founded, term, kind, body, now_ms);
        founded = LogBase::after(frame.header());
        frames.push(frame);
    }
    frames.extend(outage_entries(&tail, &founded, term, now_ms));

    wal.append(&frames)?;
    wal.sync()?;
    Ok((members, Index(founded.index)))
}

/// Creates log entries that record the length of the outage, so that it does not count towards idle
/// timeouts and leases. The outage lasted from `tail`, the old cluster's last entry, to `founded`,
/// the new membership entry.
fn outage_entries(tail: &LogBase, founded: &LogBase, term: u64, now_ms: u64) -> [Frame; 2] {
    // Clients could not use their streams during the outage. Exclude it from idle time, so that it
    // does not make streams with a time to live expire.
    let outage_ms = founded.timestamp_ms - tail.timestamp_ms;
    let excluded = next_entry(founded, term, Kind::COMMAND, encode_excluded(outage_ms), now_ms);

    // Also exclude the outage from the timeouts of consumer groups, workers' leases, and replays
    // (reads of a compacted stream from its start).
    let body = encode_outage(outage_ms, founded.timestamp_ms);
    let outage = next_entry(&LogBase::after(excluded.header()), term, Kind::COMMAND, body, now_ms);
    [excluded, outage]
}
