//! Builds a replica at startup: loads the checkpoint, and replays the log entries after it.

use std::collections::VecDeque;

use graven_frame::{Frame, FrameError};
use graven_protocol::levels::MIN_LEVEL;
use graven_raft::{Core, Index, LogId, Term};

use super::Replica;
use crate::append::pending_replies::PendingReplies;
use crate::append::proposals::ProposalQueue;
use crate::append::stage_times::StageTimer;
use crate::background::Background;
use crate::config::ReplicaConfig;
use crate::context::Context;
use crate::disk::checkpoint::{Checkpoints, State, StateError};
use crate::disk::queue::DiskQueue;
use crate::disk::recovery_mode::Recovery;
use crate::disk::restored::Restored;
use crate::effect::Now;
use crate::entry::{apply_to_sessions, members_of};
use crate::features::list::FeatureState;
use crate::leadership::Policy;
use crate::log_view::LogView;
use crate::membership::change_members::MembershipChange;
use crate::membership::feature_level::FeatureLevels;
use crate::membership::history::MemberHistory;
use crate::membership::leader_transfer::LeaderTransfers;
use crate::offsets::LogOffset;
use crate::operator_log::OperatorLog;
use crate::replicate::divergence::DivergenceCheck;
use crate::replicate::follower_lag::FollowerLags;
use crate::replicate::follower_report::FollowerReports;
use crate::replicate::full_followers::FullFollowers;
use crate::replicate::install_checkpoint::Installs;
use crate::replicate::log_pins::LogPins;
use crate::replicate::send_entries::EntrySender;
use crate::space::account::Account;
use crate::space::reserve::ReserveBudget;

/// With a timer that counts milliseconds, a follower's state machine hears of a commit at most 2 ms
/// late.
const MACHINE_COMMIT_DELAY_US: u64 = 1_000;

impl Replica {
    /// Restores a replica from `restored` and `frames`. `frames` are all entries after the
    /// checkpoint in order, or the whole log if there is no checkpoint.
    ///
    /// # Errors
    /// The error of the frame iterator, or a frame or checkpoint that cannot be decoded.
    pub fn new<E: From<FrameError> + From<StateError>>(
        config: ReplicaConfig,
        restored: &Restored,
        frames: impl IntoIterator<Item = Result<Frame, E>>,
        now: Now,
    ) -> Result<Replica, E> {
        let state = restored.checkpoint.as_ref().map(|checkpoint| State::decode(&checkpoint.state)).transpose()?;
        let start = restored.checkpoint.as_ref().map_or(restored.base, |checkpoint| checkpoint.base.into());
        let mut log = LogView::new(start, config.ring_bytes);
        let (members, mut sessions, mut tables) = match state {
            Some(state) => (vec![(state.members_index, state.members)], state.sessions, state.tables),
            None => Default::default(),
        };
        let mut members = MemberHistory::new(members);
        let mut features = FeatureState::new(&config, restored, start);

        let mut grown = 0;
        for frame in frames {
            let frame = frame?;
            let index = Index(frame.header().index);
            apply_to_sessions(&mut sessions, &frame)?;
            if let Some(found) = members_of(&frame)? {
                members.push(index, found);
            }
            tables.note(&frame)?;

            grown += frame.encoded_len() as u64;
            log.push(frame);
            if index <= restored.known_commit {
                features.pass(&log, index);
                log.advance_readable(index);
                log.shrink(index);
            }
        }

        let commit = log.readable().index;
        tables.pass(commit);
        let log_begins = restored.base.next_offset;
        let archive_end = tables.latest_archived_before();
        let first_offset = tables.first_offset(if archive_end < log_begins { log_begins } else { LogOffset::ZERO });
        tables.on_replayed();
        sessions.commit(commit);
        members.commit(commit);

        // An embedded state machine replays the log from its first entry, so none of the log's
        // entries counts as applied yet.
        let applied = if config.state_machine { restored.base.index } else { commit };
        let mut core = core_of(&config, restored, &log, &members, applied, now);
        if config.state_machine {
            core.set_commit_delay(MACHINE_COMMIT_DELAY_US);
        }

        let mut replica = Replica {
            sessions,
            tables,
            proposals: ProposalQueue::default(),
            features,
            operator_log: OperatorLog::default(),
            stage_timer: StageTimer::default(),
            stash: VecDeque::new(),
            checkpoints: Checkpoints::new(restored.kept.clone(), grown, restored.base, first_offset),
            recovery: Recovery::new(config.recovering),
            reports: FollowerReports::new(&restored.snapshots, restored.states.newest),
            lags: FollowerLags::default(),
            full_followers: FullFollowers::default(),
            sender: EntrySender::default(),
            installs: Installs::default(),
            pins: LogPins::default(),
            divergence: DivergenceCheck::default(),
            membership_change: MembershipChange::default(),
            feature_levels: FeatureLevels::default(),
            transfers: LeaderTransfers::default(),
            policy: Policy::default(),
            ctx: Context {
                core,
                members,
                disk: DiskQueue::new(log.last().index),
                space: Account::default(),
                reserve: ReserveBudget::default(),
                replies: PendingReplies::default(),
                committed: commit,
                applied,
                diverged: false,
                awaits_machine: false,
                cold_copy: None,
                level_floor: MIN_LEVEL,
                effects: VecDeque::new(),
                background: Background::default(),
                last_token: 0,
                last_round: 0,
                log,
                config,
            },
        };

        if let Some(checkpoint) = &restored.checkpoint {
            replica.checkpoints.note_size(checkpoint.state.len(), &replica.tables);
        }
        if replica.abstains() {
            replica.ctx.core.abstain(now.tick, true);
        }
        Ok(replica)
    }
}

fn core_of(
    config: &ReplicaConfig,
    restored: &Restored,
    log: &LogView,
    members: &MemberHistory,
    applied: Index,
    now: Now,
) -> Core {
    let members = members.entries().iter().map(|(index, members)| (*index, members.membership()));
    let restored = graven_raft::Restored {
        hard_state: restored.hard_state,
        first: restored.base.index.next(),
        base: LogId { term: Term(restored.base.term), index: restored.base.index },
        term_runs: restored.term_runs.clone(),
        last: log.last().index,
        memberships: members.collect(),
        commit: log.readable().index,
        applied,
    };
    Core::new(config.raft.clone(), restored, now.tick)
}
