//! An example of each message between clients and nodes, and between peers.
//!
//! Each list is built by a `match` over all variants, so that a new variant needs an example. The
//! message enums are `#[non_exhaustive]`, so a lint enforces this instead of the compiler.

#![deny(clippy::wildcard_enum_match_arm)]

use std::iter::successors;

use graven_protocol::backup::BackupRequest;
use graven_protocol::feed::{Start, SubscribeRequest};
use graven_protocol::keys::{KeyRange, KeyReply, KeyRequest};
use graven_protocol::locks::{LockClaim, LockHolder, LockKind, LockName};
use graven_protocol::snapshots::{BodyDigest, GetRequest, PutRequest, chunk_head, end_block, message_block};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::{Producer, StreamAttributes, StreamInfo, StreamSource, StreamStart};
use graven_protocol::{
    Bounds, DamagedRange, ErrorCode, FEATURE_LEVEL, Failure, FollowerLag, Hello, LatencyHistogram, LeaderView,
    MemberChange, MemberEntry, MemberList, MemberRole, NewMember, NodeHealth, NodeReport, NodeStats, NodeStatus,
    NodeValue, NodeValues, PeerHealth, Request, Response, SnapshotEntry, SnapshotInfo, SnapshotState, StageTimes,
    StreamKind, TokenInfo, VERSION,
};
use graven_raft::{ConflictHint, Index, LogId, Message, Report, Term};

use super::{encoded, group_on_stream, prefixed};
use crate::tls::Role;

/// One example of each variant of Raft's [`Message`], used as fuzzing seeds.
#[must_use]
pub fn messages() -> Vec<Message> {
    let term = Term(7);
    let index = Index(9);
    let last = LogId { term, index };

    let next = |message: &Message| {
        Some(match message {
            Message::PreVote { .. } => Message::PreVoteReply { term, campaign: Term(8), granted: true },
            Message::PreVoteReply { .. } => Message::Vote { term, last, transfer: true },
            Message::Vote { .. } => Message::VoteReply { term, granted: true },
            Message::VoteReply { .. } => Message::AppendReply {
                term,
                request: 1,
                epoch: 2,
                success: false,
                matched: index,
                last: index,
                hint: Some(ConflictHint { at: last, first: index }),
            },
            Message::AppendReply { .. } => Message::Heartbeat { term, commit: index, round: 3 },
            Message::Heartbeat { .. } => {
                Message::HeartbeatReply { term, round: 3, last: index, verified: index, disk_full: true }
            }
            Message::HeartbeatReply { .. } => Message::Commit { term, commit: index },
            Message::Commit { .. } => Message::TimeoutNow { term, last },
            Message::TimeoutNow { .. } => Message::ReadIndex { term, token: 4 },
            Message::ReadIndex { .. } => Message::ReadIndexReply { term, token: 4, index: Some(index) },
            Message::ReadIndexReply { .. } => Message::Install { term, base: last },
            Message::Install { .. } => Message::InstallReply { term, base: last, ok: true },
            Message::InstallReply { .. } => {
                Message::Report { term, report: Report { wall_ms: 5, snapshot: 6, held: vec![7, 8] } }
            }
            Message::Report { .. } => return None,
        })
    };
    successors(Some(Message::PreVote { term, campaign: Term(8), last }), next).collect()
}

/// Example bytes for each kind of client stream and each request. Every example begins with the
/// byte that gives the kind of stream.
pub(super) fn streams() -> Vec<Vec<u8>> {
    let examples = |kind: StreamKind| match kind {
        StreamKind::Hello => {
            vec![encoded(&Hello {
                oldest: VERSION,
                newest: VERSION,
                feature_level: FEATURE_LEVEL,
                software: "1.0".to_owned(),
            })]
        }
        StreamKind::Unary => requests().iter().map(encoded).collect(),
        StreamKind::Append | StreamKind::NumberedAppend => vec![group_on_stream(1, 5)],
        StreamKind::Subscribe => subscriptions().iter().map(encoded).collect(),
        // No example: only the node writes to a `Leader` stream.
        StreamKind::Leader => Vec::new(),
        StreamKind::PutSnapshot => vec![put_stream()],
        StreamKind::GetSnapshot => vec![encoded(&GetRequest { name: "orders".to_owned(), id: Some(5), chunk: 3 })],
        StreamKind::Backup => {
            vec![encoded(&BackupRequest::Begin), encoded(&BackupRequest::Resume { first: 300, last: 1 << 40 })]
        }
        StreamKind::Keys => key_requests().iter().map(|request| prefixed(&encoded(request))).collect(),
        StreamKind::Operation => vec![[&5u32.to_le_bytes()[..], b"\x04name"].concat()],
        StreamKind::Call => vec![[&4u32.to_le_bytes()[..], b"call"].concat()],
        StreamKind::Forward => vec![[vec![StreamKind::Unary as u8], encoded(&Request::OpenSession)].concat()],
    };
    let with_kind = |kind: StreamKind| examples(kind).into_iter().map(move |bytes| [vec![kind as u8], bytes].concat());
    StreamKind::ALL.into_iter().flat_map(with_kind).collect()
}

fn key_requests() -> Vec<KeyRequest> {
    let key = || "db/url".to_owned();
    let after = 300;
    let next = |request: &KeyRequest| {
        Some(match request {
            KeyRequest::Put { .. } => KeyRequest::Delete { key: key(), expected: None },
            KeyRequest::Delete { .. } => KeyRequest::Read(KeyRange::Key(key())),
            KeyRequest::Read(KeyRange::Key(_)) => {
                KeyRequest::Read(KeyRange::Prefix { prefix: key(), after: String::new() })
            }
            KeyRequest::Read(KeyRange::Prefix { .. }) => KeyRequest::Read(KeyRange::Changes { prefix: key(), after }),
            KeyRequest::Read(KeyRange::Changes { .. }) => {
                KeyRequest::PutOnLease { key: key(), expected: None, value_bytes: 4, lease: 300 }
            }
            KeyRequest::PutOnLease { .. } => return None,
            KeyRequest::Read(_) => unreachable!("every range has an arm"),
            _ => unreachable!("every variant has an arm"),
        })
    };
    successors(Some(KeyRequest::Put { key: key(), expected: Some(7), value_bytes: 4 }), next).collect()
}

pub(super) fn key_replies() -> Vec<KeyReply> {
    let next = |reply: &KeyReply| {
        Some(match reply {
            KeyReply::Changed { .. } => KeyReply::Item { key: "db/url".to_owned(), revision: 7, value_bytes: Some(4) },
            KeyReply::Item { .. } => KeyReply::UpTo { revision: 7, more: true },
            KeyReply::UpTo { .. } => KeyReply::NotLeader(view()),
            KeyReply::NotLeader(_) => KeyReply::Failed(failure()),
            KeyReply::Failed(_) => return None,
            _ => unreachable!("every variant has an arm"),
        })
    };
    successors(Some(KeyReply::Changed { revision: 7 }), next).collect()
}

fn requests() -> Vec<Request> {
    let name = || "orders".to_owned();
    let offset = 300;

    let next = |request: &Request| {
        Some(match request {
            Request::OpenSession => Request::NodeStatus,
            Request::NodeStatus => Request::Bounds { linearizable: true },
            Request::Bounds { .. } => Request::Transfer { node: "n2".to_owned() },
            Request::Transfer { .. } => Request::NodeStats,
            Request::NodeStats => Request::Members,
            Request::Members => Request::ChangeMembers(MemberChange::Add(new_member())),
            Request::ChangeMembers(change) => match next_change(change) {
                Some(change) => Request::ChangeMembers(change),
                None => Request::NodeHealth,
            },
            Request::NodeHealth => Request::Trim { before: 300 },
            Request::Trim { .. } => Request::Damage,
            Request::Damage => Request::Cursor { name: name() },
            Request::Cursor { .. } => Request::Cursors { after: name() },
            Request::Cursors { .. } => Request::AdvanceCursor { name: name(), offset },
            Request::AdvanceCursor { .. } => Request::SetCursor { name: name(), offset },
            Request::SetCursor { .. } => Request::DropCursor { name: name() },
            Request::DropCursor { .. } => Request::Snapshots,
            Request::Snapshots => Request::DropSnapshot { name: name() },
            Request::DropSnapshot { .. } => Request::Followers,
            Request::Followers => Request::StageTimes,
            Request::StageTimes => Request::SnapshotHolders,
            Request::SnapshotHolders => Request::Stopped,
            Request::Stopped => Request::NodeValues,
            Request::NodeValues => Request::MoveMember { name: name(), peer_address: name(), client_address: name() },
            Request::MoveMember { .. } => Request::FinishUpgrade,
            Request::FinishUpgrade => Request::Fence,
            Request::Fence => Request::SetFence { fence: 300 },
            Request::SetFence { .. } => Request::CanForward,
            Request::CanForward => {
                Request::AddToken(TokenInfo { name: name(), role: Role::Append, created_ms: 300 }, [7; 32])
            }
            Request::AddToken(..) => Request::RevokeToken { name: name() },
            Request::RevokeToken { .. } => Request::Tokens,
            Request::Tokens => Request::OpenLease { ttl_ms: 10_000 },
            Request::OpenLease { .. } => Request::RenewLeases { leases: vec![7, 300] },
            Request::RenewLeases { .. } => Request::EndLease { lease: 300 },
            Request::EndLease { .. } => {
                Request::ClaimLock(LockClaim { lease: 300, number: 1, lock: lock(), value: name() })
            }
            Request::ClaimLock(_) => Request::ReleaseLock { lease: 300, number: 1 },
            Request::ReleaseLock { .. } => Request::Locks { kind: LockKind::Lock, after: name() },
            Request::Locks { .. } => Request::LockHolder { lock: lock(), known: Some(300) },
            Request::LockHolder { .. } => {
                let attributes = StreamAttributes { ttl_seconds: Some(60), ..StreamAttributes::default() };
                Request::CreateStream { name: name(), attributes, is_closed: true, source: Some(source()) }
            }
            Request::CreateStream { .. } => {
                Request::CloseStream { id: 300, producer: Some(Producer { id: name(), epoch: 3, sequence: 300 }) }
            }
            Request::CloseStream { .. } => Request::DropStream { id: 300 },
            Request::DropStream { .. } => Request::TouchStream { id: 300 },
            Request::TouchStream { .. } => Request::StreamInfo { name: name() },
            Request::StreamInfo { .. } => Request::Streams { prefix: name(), after: name() },
            Request::Streams { .. } => return None,
            _ => unreachable!("every variant has an arm"),
        })
    };
    successors(Some(Request::OpenSession), next).collect()
}

fn lock() -> LockName {
    LockName { kind: LockKind::Election, name: "boss".to_owned() }
}

fn source() -> StreamSource {
    StreamSource { id: 5, offset: 300, bytes: 3, place: 400 }
}

fn stream() -> StreamInfo {
    let attributes = StreamAttributes { content_type: "text/plain".to_owned(), ..StreamAttributes::default() };
    StreamInfo {
        name: "orders".to_owned(),
        id: 300,
        attributes,
        next_offset: 300,
        bytes: 4096,
        is_closed: true,
        used_ms: 300,
        source: Some(source()),
        is_dropped: true,
    }
}

fn holder() -> LockHolder {
    let text = || "boss".to_owned();
    LockHolder { name: text(), owner: text(), value: text(), fence: 300, since_ms: 1_700_000_000_000, waiting: 1 }
}

fn next_change(change: &MemberChange) -> Option<MemberChange> {
    let old = "n1".to_owned();
    let new = "n4".to_owned();
    Some(match change {
        MemberChange::Add(_) => MemberChange::Promote { name: new },
        MemberChange::Promote { .. } => MemberChange::Remove { name: old },
        MemberChange::Remove { .. } => MemberChange::Replace { old, new },
        MemberChange::Replace { .. } => MemberChange::AddInPlace { old, new: new_member() },
        MemberChange::AddInPlace { .. } => {
            MemberChange::Move { name: old, peer_address: "h:3".to_owned(), client_address: "h:4".to_owned() }
        }
        MemberChange::Move { .. } => return None,
        _ => unreachable!("every variant has an arm"),
    })
}

fn new_member() -> NewMember {
    let peer_address = "h:1".to_owned();
    let client_address = "h:2".to_owned();
    NewMember { id: 4, name: "n4".to_owned(), peer_address, client_address, incarnation: [9; 16] }
}

fn subscriptions() -> Vec<SubscribeRequest> {
    let next = |start: &Start| {
        Some(match start {
            Start::Beginning => Start::End,
            Start::End => Start::Offset(300),
            Start::Offset(_) => Start::Last(5),
            Start::Last(_) => Start::Time(1_700_000_000_000),
            Start::Time(_) => Start::Snapshot("orders".to_owned()),
            Start::Snapshot(_) => Start::Stream { name: "orders".to_owned(), id: 300, start: StreamStart::Last(5) },
            Start::Stream { start, .. } => {
                let set = StreamSet::Topic { name: "orders".to_owned(), id: 300, offsets: vec![0, 7] };
                Start::Set { set, start: *start }
            }
            Start::Set { .. } => return None,
            _ => unreachable!("every variant has an arm"),
        })
    };
    let request = |start| SubscribeRequest { start, until: Some(1 << 40), skip_trimmed: true, resume: false };
    successors(Some(Start::Beginning), next).map(request).collect()
}

/// The bytes that a client sends to upload a small snapshot.
fn put_stream() -> Vec<u8> {
    let body = b"all orders below offset 300";
    let request = PutRequest { name: "orders".to_owned(), offset: 300, bytes: Some(body.len() as u64) };
    let mut digest = BodyDigest::default();
    digest.update(body);
    let (bytes, sum) = digest.value();
    [&message_block(&encoded(&request))[..], &chunk_head(body), body, &end_block(bytes, sum)].concat()
}

pub(super) fn view() -> LeaderView {
    LeaderView { term: 3, leader: Some("n2".to_owned()), address: Some("h:2".to_owned()) }
}

pub(super) fn failure() -> Failure {
    Failure::unknown(ErrorCode::Trimmed, "what, where, what to do").with("next_offset", 4)
}

pub(super) fn snapshot() -> SnapshotInfo {
    SnapshotInfo { name: "orders".to_owned(), id: 5, offset: 300, bytes: 27, digest: 9, timestamp: 1_700_000_000_000 }
}

pub(super) fn responses() -> Vec<Response> {
    let name = || "orders".to_owned();
    let offset = Some(300);

    let next = |response: &Response| {
        Some(match response {
            Response::SessionOpened { .. } => Response::NodeStatus(Box::new(report())),
            Response::NodeStatus(_) => {
                Response::Bounds(Bounds { first_offset: 1, next_offset: 300, term: 3, leader: None, node: name() })
            }
            Response::Bounds(_) => Response::Transferred,
            Response::Transferred => Response::NodeStats(NodeStats::default()),
            Response::NodeStats(_) => Response::NotLeader(view()),
            Response::NotLeader(_) => Response::Failed(failure()),
            Response::Failed(_) => Response::Members(members()),
            Response::Members(_) => Response::MembersChanged,
            Response::MembersChanged => {
                Response::NodeHealth(Box::new(NodeHealth { peers: vec![PeerHealth::default()], ..Default::default() }))
            }
            Response::NodeHealth(_) => Response::Trimmed { first_offset: 300 },
            Response::Trimmed { .. } => {
                Response::Damage(Some(DamagedRange { first: 7, last: Some(9), segment: name(), from: 4096, to: 8192 }))
            }
            Response::Damage(_) => Response::Cursor { offset },
            Response::Cursor { .. } => Response::Cursors { cursors: vec![(name(), 300)], more: true },
            Response::Cursors { .. } => Response::CursorDropped { offset },
            Response::CursorDropped { .. } => {
                let state = SnapshotState::Spreading;
                Response::Snapshots(vec![SnapshotEntry { info: snapshot(), state, held_by: None }])
            }
            Response::Snapshots(_) => Response::SnapshotDropped,
            Response::SnapshotDropped => Response::Followers(vec![(2, FollowerLag::default())]),
            Response::Followers(_) => Response::StageTimes(StageTimes {
                spreads: vec![LatencyHistogram { sum_us: 200, counts: vec![(60, 2)] }],
            }),
            Response::StageTimes(_) => Response::SnapshotHolders(vec![(name(), vec![5, 6])]),
            Response::SnapshotHolders(_) => Response::Stopped(vec![(3, name())]),
            Response::Stopped(_) => Response::NodeValues(NodeValues {
                status: vec![(name(), NodeValue::Number(300)), (name(), NodeValue::Text(name()))],
                metrics: vec![
                    (name(), NodeValue::Flag(true)),
                    (name(), NodeValue::Durations(LatencyHistogram::default())),
                ],
            }),
            Response::NodeValues(_) => Response::UpgradeFinished { feature_level: 4 },
            Response::UpgradeFinished { .. } => Response::Fence { fence: 300 },
            Response::Fence { .. } => Response::CanForward(true),
            Response::CanForward(_) => Response::TokenChanged,
            Response::TokenChanged => {
                Response::Tokens(vec![TokenInfo { name: "orders".to_owned(), role: Role::Append, created_ms: 300 }])
            }
            Response::Tokens(_) => Response::LeaseOpened { lease: 300 },
            Response::LeaseOpened { .. } => Response::LeasesRenewed { ended: vec![7] },
            Response::LeasesRenewed { .. } => Response::LeaseEnded,
            Response::LeaseEnded => Response::LockClaimed { fence: Some(300) },
            Response::LockClaimed { .. } => Response::LockReleased,
            Response::LockReleased => Response::Locks { holders: vec![holder()], more: true },
            Response::Locks { .. } => Response::LockHolder(Some(holder())),
            Response::LockHolder(_) => Response::StreamOpened { id: 300, is_new: true },
            Response::StreamOpened { .. } => Response::StreamChanged,
            Response::StreamChanged => Response::StreamInfo(Some(stream())),
            Response::StreamInfo(_) => Response::Streams { streams: vec![stream()], more: true },
            Response::Streams { .. } => return None,
            _ => unreachable!("every variant has an arm"),
        })
    };
    successors(Some(Response::SessionOpened { session: 5 }), next).collect()
}

fn report() -> NodeReport {
    let status = NodeStatus::unreachable("n1", Some("h:2".to_owned()));
    NodeReport { status, cluster_id: "c".repeat(32), leader: Some("n2".to_owned()), members: Vec::new() }
}

fn members() -> MemberList {
    let address = "h:2".to_owned();
    let peer_address = "h:1".to_owned();
    let incarnation = "0".repeat(32);
    let entry =
        MemberEntry { name: "n1".to_owned(), id: 1, role: MemberRole::Voter, address, peer_address, incarnation };
    MemberList { members: vec![entry], changing: true }
}
