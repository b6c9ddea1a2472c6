//! Requests to change [consumer groups](crate::features::groups::table), and expiry of idle groups.

use std::collections::{BTreeMap, HashSet};

use graven_protocol::ErrorCode;

use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::groups::table::{
    COMMIT_TEXT_BYTES_MAX, Committed, ConsumerGroup, GROUP_NAME_BYTES_MAX, GroupBatch, GroupChange, GroupCommand,
    MEMBERS_BYTES_MAX,
};
use crate::features::list::Tables;
use crate::features::work::commands::CursorBudget;
use crate::features::work::slowest::check_consumer;
use crate::features::work::table::CURSOR_BYTES;
use crate::offsets::StreamOffset;
use crate::shares::{Owner, Submitter};
use crate::space::Demand;

/// No further commands are added to a log entry once it has this size.
const ENTRY_BYTES: usize = 256 << 10;
/// Maximum size of one command.
const COMMAND_BYTES_MAX: usize = 2 * MEMBERS_BYTES_MAX;
/// An offset commit that changes nothing is still logged once per this interval, so that the
/// consumer group does not expire.
const REFRESH_MS: u64 = 3_600_000;

/// The queue of consumer group commands that wait to be written to the log.
#[derive(Debug, Default)]
pub struct GroupQueue {
    waiting: Waiting<(Submitter, GroupCommand)>,
}

/// Whether `name` can name a group: 1 to 255 bytes without control characters.
#[must_use]
pub fn is_group_name(name: &str) -> bool {
    (1..=GROUP_NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

impl Command for GroupCommand {
    type Queue = GroupQueue;

    fn demand(&self) -> Demand {
        Demand::Bookkeeping(size(self))
    }

    fn enqueue(mut self, queue: &mut GroupQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        if !is_group_name(&self.name) {
            return Err(Rejection::refused(
                ErrorCode::Usage,
                "a group's name has 1 to 255 bytes without control characters",
            ));
        }

        let fits = match &self.change {
            GroupChange::Members(_, members) => members.len() <= MEMBERS_BYTES_MAX,
            GroupChange::Commit(offsets) => {
                offsets.iter().all(|(_, committed)| committed.text.len() <= COMMIT_TEXT_BYTES_MAX)
            }
            GroupChange::Forget(_) | GroupChange::Delete => true,
        };
        if !fits || size(&self) > COMMAND_BYTES_MAX {
            return Err(Rejection::refused(ErrorCode::TooLarge, "the group's members or offsets are too large"));
        }

        self.owner = by.owner;
        queue.waiting.push(request, (by, self), "groups")
    }
}

/// Upper bound of a command's size in the log.
fn size(GroupCommand { name, change, .. }: &GroupCommand) -> usize {
    let own = match change {
        GroupChange::Members(protocol_type, members) => protocol_type.len() + members.len(),
        GroupChange::Commit(offsets) => offsets.iter().map(|(_, committed)| committed.cost("")).sum(),
        GroupChange::Forget(streams) => 9 * streams.len(),
        GroupChange::Delete => 0,
    };
    ConsumerGroup::default().cost(name) + own
}

impl Queue for GroupQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.waiting.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let latest = leader.tables.stream_cursors.latest();
        let time_ms = leader.time_ms;

        let mut draft = Draft::default();
        let mut batch = GroupBatch { time_ms, commands: Vec::new() };
        let mut room = CursorBudget::new(latest);
        let mut changed = HashSet::new();
        let mut bytes = 0;

        let has_staged = |group: &str| !leader.tables.transactional_ids.latest().unstable_offsets(group).is_empty();

        while bytes < ENTRY_BYTES
            && let Some((request, (by, mut command))) = self.waiting.pop()
        {
            place_cursors(leader.tables, &mut command);
            let group = latest.groups().get(&command.name);
            let is_recent = group.is_some_and(|group| group.has_members() || group.used_ms + REFRESH_MS > time_ms);

            let growth = match check_reader(leader.tables, &by, &command).and_then(|()| growth(leader.tables, &command))
            {
                Ok(growth) => growth,
                Err(rejection) => {
                    draft.unlogged.push((request, Err(rejection)));
                    continue;
                }
            };
            if growth.is_none() && is_recent && !changed.contains(&command.name) && !has_staged(&command.name) {
                draft.unlogged.push((request, Ok(Answer::of(()))));
                continue;
            }

            if let Err(rejection) = take_room(&mut room, &by, group, growth.unwrap_or(0)) {
                draft.unlogged.push((request, Err(rejection)));
                continue;
            }

            bytes += size(&command);
            changed.insert(command.name.clone());
            draft.replies.push((request, Answer::of(())));
            batch.commands.push(command);
        }

        let may_expire = leader.ctx.no_room().is_none() && leader.ctx.knows_its_term() && leader.counts_idle_time;
        if let Some(name) = latest.groups().expired(time_ms).filter(|name| may_expire && !changed.contains(*name)) {
            batch.commands.push(GroupCommand::new(name.to_owned(), GroupChange::Delete));
        }

        draft.sequel = leader.tables.transactional_ids.latest().supersede_offsets(&batch);
        draft.body = (!batch.commands.is_empty()).then(|| batch.encode().expect("the commands are bounded"));
        draft
    }
}

fn check_reader(tables: &Tables, by: &Submitter, command: &GroupCommand) -> Result<(), Rejection> {
    let GroupChange::Commit(offsets) = &command.change else { return Ok(()) };
    offsets.iter().try_for_each(|(stream, _)| check_consumer(tables, by, *stream, &command.name))
}

/// Checks that a commit of `offsets` by the client `by` would be accepted now.
pub(crate) fn check_commit(
    tables: &Tables,
    by: &Submitter,
    name: &str,
    offsets: Vec<(u64, Committed)>,
) -> Result<(), Rejection> {
    let latest = tables.stream_cursors.latest();
    let growth = growth(tables, &GroupCommand::new(name.to_owned(), GroupChange::Commit(offsets)))?;
    take_room(&mut CursorBudget::new(latest), by, latest.groups().get(name), growth.unwrap_or(0))
}

/// Reserves `bytes` in the share of the caller that has first used the group's name.
fn take_room(
    room: &mut CursorBudget<'_>,
    by: &Submitter,
    group: Option<&ConsumerGroup>,
    bytes: usize,
) -> Result<(), Rejection> {
    let owner = group.map_or(by.owner, |group| group.owner);
    let mut taken = room.take(by, owner, bytes);
    if let Err(Rejection::Failed(failure)) = &mut taken
        && failure.details.contains_key("share")
        && owner != by.owner
    {
        failure.message =
            "the group counts against the share of another caller, which has used its name first and has \
            used up that share; give each application's group a name of its own"
                .to_owned();
    }
    taken
}

/// Builds the commit command for offsets that passed [`check_commit`] earlier and must no longer be
/// refused. Skips the offsets of streams that were dropped meanwhile, and of cursors that are now
/// used as work queues.
pub(crate) fn commit_unchecked(
    leader: &Leader<'_>,
    owner: Owner,
    name: &str,
    offsets: &BTreeMap<u64, Committed>,
) -> GroupCommand {
    let tables = leader.tables;
    let kept = |(&id, committed): (&u64, &Committed)| {
        tables.streams.latest(id).filter(|stream| !stream.info.is_dropped)?;
        let is_queue =
            tables.stream_cursors.latest().get(&(id, name.to_owned())).is_some_and(|cursor| cursor.has_workers);
        (!is_queue).then(|| (id, committed.clone()))
    };

    let change = GroupChange::Commit(offsets.iter().filter_map(kept).collect());
    let mut command = GroupCommand { name: name.to_owned(), change, owner };
    place_cursors(tables, &mut command);
    command
}

/// If `command` is an offset commit, writes into it the new offset of each of the group's cursors.
fn place_cursors(tables: &Tables, command: &mut GroupCommand) {
    let GroupChange::Commit(offsets) = &mut command.change else { return };
    for (id, committed) in offsets {
        let end = tables.streams.latest(*id).map_or(StreamOffset::ZERO, |stream| stream.next_offset());
        let cursor = tables.stream_cursors.latest().get(&(*id, command.name.clone()));
        committed.cursor = committed.next_cursor(cursor.map(|cursor| cursor.offset()), end);
    }
}

/// Validates a group command. Returns the number of bytes by which the cursor table grows; `None`
/// if the command changes nothing.
fn growth(tables: &Tables, command: &GroupCommand) -> Result<Option<usize>, Rejection> {
    let name = &command.name;
    let cursors = tables.stream_cursors.latest();
    let group = cursors.groups().get(name);
    let mut growth = group.is_none().then(|| ConsumerGroup::default().cost(name));
    let mut add = |bytes: usize| growth = Some(growth.unwrap_or(0) + bytes);

    match &command.change {
        GroupChange::Members(protocol_type, members) => {
            let before = group.map_or(0, |group| group.protocol_type.len() + group.members.len());
            add((protocol_type.len() + members.len()).saturating_sub(before));
        }
        GroupChange::Commit(offsets) => {
            // The stream may have been dropped since the client's request was checked.
            if offsets.iter().any(|(id, _)| tables.streams.is_gone(*id)) {
                return Err(Rejection::StreamGone);
            }

            for (id, committed) in offsets {
                let cursor = cursors.get(&(*id, name.clone()));
                if cursor.is_some_and(|cursor| cursor.has_workers) {
                    return Err(Rejection::refused(
                        ErrorCode::Forbidden,
                        "the cursor with the group's name is a work queue",
                    ));
                }

                let before = group.and_then(|group| group.offsets.get(id));
                if before != Some(committed) || cursor.is_none_or(|cursor| cursor.offset() != committed.cursor) {
                    let own = committed.cost(name).saturating_sub(before.map_or(0, |before| before.cost(name)));
                    add(own + if cursor.is_none() { CURSOR_BYTES } else { 0 });
                }
            }
        }
        GroupChange::Forget(_) | GroupChange::Delete if group.is_none() => {
            return Err(Rejection::refused(ErrorCode::NotFound, "there is no such group"));
        }
        GroupChange::Forget(_) | GroupChange::Delete => add(0),
    }
    Ok(growth)
}
