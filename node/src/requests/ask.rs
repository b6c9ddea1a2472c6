//! Requests to the replica on behalf of clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure, LeaderView, Outcome, Response};
use graven_net::tls::Role;
use graven_replica::features::reports::view::TableView;
use graven_replica::shares::Submitter;
use graven_replica::{Answer, Command, LogOffset, Now, Rejection, Replica, RequestId};
use tokio::sync::{oneshot, watch};

use super::refused::Refused;
use crate::context::ReplicatedLog;
use crate::requests::input::{Input, ReplicaRequest, Report};

/// Runs the closure `start` on the protocol thread and waits for the replica's answer. The closure
/// submits a request to the replica.
///
/// # Errors
/// The replica rejected the request, or the node is stopping.
///
/// # Cancel safety
/// Dropping the future does not cancel the request.
pub(crate) async fn ask(
    log: &ReplicatedLog,
    start: impl FnOnce(&mut Replica, Now, RequestId) + Send + 'static,
) -> Result<Answer, Refused> {
    let stopping = "the node is stopping; ask another one";
    let (request, reply) = ReplicaRequest::new(start);
    let sent = log.inputs.send(Input::Request(request)).await;
    sent.map_err(|_| Failure::refused(ErrorCode::Unavailable, stopping))?;
    Ok(reply.await.map_err(|_| Failure::unknown(ErrorCode::Unavailable, stopping))??)
}

/// Proposes a command that changes replicated state, such as keys or locks, and waits for the
/// result. Fails unless this node is the leader.
pub(crate) async fn submit(log: &ReplicatedLog, caller: &Caller, command: impl Command) -> Result<Answer, Refused> {
    let by = submitter(caller);
    ask(log, move |replica, now, request| replica.submit(now, request, by, command)).await
}

/// Converts the caller to the replica's `Submitter`. Unrestricted admins are exempt from quotas.
pub(crate) fn submitter(caller: &Caller) -> Submitter {
    let by = Submitter::new(caller.name.clone(), caller.role == Role::Admin && caller.scope.is_none());
    if caller.role == Role::Read && caller.scope.is_none() { by.read_only() } else { by }
}

/// Converts the replica's answer to the response that is sent to the client.
pub(crate) fn response(answer: Answer) -> Response {
    match answer {
        Answer::SessionOpened { session } => Response::SessionOpened { session },
        Answer::Transferred => Response::Transferred,
        Answer::MembersChanged => Response::MembersChanged,
        Answer::UpgradeFinished { feature_level } => Response::UpgradeFinished { feature_level },
        Answer::Fence { fence } => Response::Fence { fence },
        Answer::Trimmed { first_offset } => Response::Trimmed { first_offset: first_offset.0 },
        Answer::SnapshotDropped => Response::SnapshotDropped,
        Answer::TokenChanged => Response::TokenChanged,
        Answer::LeaseOpened { lease } => Response::LeaseOpened { lease },
        Answer::LeasesRenewed { ended } => Response::LeasesRenewed { ended },
        Answer::LeaseEnded => Response::LeaseEnded,
        Answer::LockClaimed { fence } => Response::LockClaimed { fence },
        Answer::LockReleased => Response::LockReleased,
        Answer::StreamOpened { id, is_new } => Response::StreamOpened { id, is_new },
        Answer::StreamChanged => Response::StreamChanged,
        Answer::CursorAt { offset } => Response::Cursor { offset: Some(offset.0) },
        Answer::CursorDropped { offset } => Response::CursorDropped { offset: offset.map(|offset| offset.0) },
        other => Response::Failed(Failure::unexpected(&other)),
    }
}

/// Runs the closure `inspect` on the replica's current state. The state may lag behind other nodes.
/// The closure delays heartbeats, so use [`report`] if its time may grow with a table.
///
/// # Errors
/// The node is stopping.
pub(crate) async fn inspect<T: Send + 'static>(
    log: &ReplicatedLog,
    inspect: impl FnOnce(&Replica) -> T + Send + 'static,
) -> Result<T, Failure> {
    let stopping = || Failure::refused(ErrorCode::Unavailable, "the node is stopping; ask another one");
    let (reply, seen) = oneshot::channel();
    // The send fails if the client has disconnected, and the result is then discarded.
    let inspect = Box::new(move |replica: &Replica| drop(reply.send(inspect(replica))));
    log.inputs.send(Input::Inspect(inspect)).await.map_err(|_| stopping())?;
    seen.await.map_err(|_| stopping())
}

/// Runs `compute` on the replicated tables (keys, locks, cursors and so on). Unlike [`inspect`], it
/// runs on a separate thread and does not delay heartbeats, so it may scan whole tables.
///
/// # Errors
/// The node is stopping.
pub(crate) async fn report<T: Send + 'static>(
    log: &ReplicatedLog,
    compute: impl FnOnce(&TableView) -> T + Send + 'static,
) -> Result<T, Failure> {
    let (reply, computed) = oneshot::channel();
    let run = Box::new(move |tables: &TableView| {
        if !reply.is_closed() {
            let _ = reply.send(compute(tables));
        }
    });

    queue_report(log, run).await;
    computed.await.map_err(|_| Failure::refused(ErrorCode::Unavailable, "the node is stopping; ask another one"))
}

/// Queues `run` once a permit is free. Drops `run` if the node is stopping.
async fn queue_report(log: &ReplicatedLog, run: Report) {
    let permit = Arc::clone(&log.report_permits).acquire_owned().await;
    let permitted = move |tables: &TableView| {
        run(tables);
        drop(permit);
    };
    let _ = log.inputs.send(Input::Report(Box::new(permitted))).await;
}

/// Like [`report`], once this node has caught up with everything that was acknowledged before the
/// call.
pub(crate) async fn report_linearizable<T: Send + 'static>(
    log: &ReplicatedLog,
    compute: impl FnOnce(&TableView) -> T + Send + 'static,
) -> Result<T, Failure> {
    read_index(log).await?;
    report(log, compute).await
}

/// Liveness check: whether the protocol thread handles a no-op within `within`. That thread never
/// blocks, so even a second's delay is abnormal.
pub(crate) async fn answers(log: &ReplicatedLog, within: Duration) -> bool {
    matches!(tokio::time::timeout(within, inspect(log, |_| ())).await, Ok(Ok(())))
}

/// Runs the closure `at` on the replica's state, once this node has caught up with everything that
/// was acknowledged before the call.
pub(crate) async fn inspect_linearizable<T: Send + 'static>(
    log: &ReplicatedLog,
    at: impl FnOnce(&Replica) -> T + Send + 'static,
) -> Result<T, Failure> {
    read_index(log).await?;
    inspect(log, at).await
}

/// Waits until everything acknowledged before the call is readable on this node. Returns a log
/// offset beyond all of those records.
///
/// # Errors
/// No leader confirmed the read, this node lags too far behind, or it is stopping.
pub(crate) fn read_index(log: &ReplicatedLog) -> BoxFuture<'_, Result<LogOffset, Failure>> {
    catch_up(log, Replica::read_index)
}

/// Waits until this node has everything acknowledged before the call in memory. Unlike
/// [`read_index`], it does not wait for the disk, so readers may not see all of that yet.
pub(crate) async fn confirm_commits(log: &ReplicatedLog) -> Result<(), Failure> {
    catch_up(log, Replica::confirm_commits).await.map(drop)
}

fn catch_up(log: &ReplicatedLog, read: fn(&mut Replica, Now, RequestId)) -> BoxFuture<'_, Result<LogOffset, Failure>> {
    Box::pin(async move {
        let reached = async {
            let answer = match ask(log, read).await {
                Err(Refused::Rejected(Rejection::ReadFailed | Rejection::NotLeader { leader: None }))
                    if log.exclusion().is_some() =>
                {
                    return Err(Failure::refused(ErrorCode::Unavailable, log.no_leader()));
                }
                answer => answer?,
            };
            let Answer::ReadIndex { next_offset } = answer else { return Err(Failure::unexpected(&answer)) };

            // Also wait until the node's published `view` has reached the offset of the read index.
            // The protocol thread may reply before it publishes the view.
            let mut view = log.view.clone();
            let _ = view.wait_for(|view| LogOffset(view.next_offset) >= next_offset).await;
            Ok(next_offset)
        };

        let limit = BEHIND_MAX + 8 * log.peer_status.longest_round_trip();
        let behind = || {
            let message =
                format!("this node did not catch up with the others within {} s; ask another one", limit.as_secs());
            Err(Failure::refused(ErrorCode::Unavailable, message))
        };
        tokio::time::timeout(limit, reached).await.unwrap_or_else(|_| behind())
    })
}

/// How long a linearizable read waits for this node to catch up. The node may lag because its disk
/// is full or it has just restarted.
pub(crate) const BEHIND_MAX: Duration = Duration::from_secs(3);

/// Fails if this node lacks records that were acknowledged a second ago. The failure makes this
/// node's subscribers switch to another node.
pub(crate) fn check_up_to_date(log: &ReplicatedLog) -> BoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let check = async {
            let limit = LEADERLESS_MAX + 12 * log.peer_status.longest_round_trip();
            retry_until_leader(log.leader.clone(), limit, || read_index(log)).await.map(drop)
        };
        log.up_to_date.get((), CHECK_AGAIN, check).await
    })
}

const CHECK_AGAIN: Duration = Duration::from_secs(1);
/// How long a node may be without a leader before it ends its subscriptions; enough for several
/// elections.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// Retries the request `ask` while there is no leader, for at most `timeout`.
///
/// # Errors
/// The last error of `ask`: there was still no leader, or the error has another cause.
pub(crate) async fn retry_until_leader<T, F>(
    mut leader: watch::Receiver<LeaderView>,
    timeout: Duration,
    ask: impl Fn() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let until = Instant::now() + timeout;
    loop {
        leader.mark_unchanged();
        match ask().await {
            Err(Failure { code: ErrorCode::Unavailable, outcome: Outcome::Refused, .. }) if Instant::now() < until => {
                let _ = tokio::time::timeout(ASK_AGAIN, leader.changed()).await;
            }
            answered => return answered,
        }
    }
}

/// Retries the request `ask` while there is no leader. The timeout is the duration of two elections
/// (twice `raft.election_ms` each), but at least [`LEADER_TIMEOUT_MIN`].
pub(crate) async fn retry_while_leaderless<T, F>(log: &ReplicatedLog, ask: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let timeout = LEADER_TIMEOUT_MIN.max(4 * Duration::from_millis(log.local.config.raft.election_ms));
    let timeout = timeout + 16 * log.peer_status.longest_round_trip();
    retry_until_leader(log.leader.clone(), timeout, ask).await
}

/// During an election, a read of the embedding program waits at least this long for a leader.
const LEADER_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Pause before retrying a request that found no leader. A leader change ends the pause early.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// Collects one page of a list, taking items until their total size exceeds `max_bytes`. Also
/// returns whether more items follow.
pub(crate) fn page_of<T>(
    items: impl Iterator<Item = T>,
    max_bytes: usize,
    size: impl Fn(&T) -> usize,
) -> (Vec<T>, bool) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for item in items {
        if bytes > max_bytes {
            return (page, true);
        }
        bytes += size(&item);
        page.push(item);
    }
    (page, false)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_read_waits_for_a_leader_but_not_for_ever() {
        let (told, leader) = watch::channel(LeaderView::default());
        let asked = Cell::new(0);
        let refused = |code| Err::<u64, _>(Failure::refused(code, "no"));
        let answer = retry_until_leader(leader.clone(), Duration::from_secs(60), || {
            asked.set(asked.get() + 1);
            if asked.get() == 3 {
                told.send_replace(LeaderView { leader: Some("n1".to_owned()), ..LeaderView::default() });
            }
            let leads = leader.borrow().leader.is_some();
            async move { if leads { Ok(7) } else { refused(ErrorCode::Unavailable) } }
        });
        assert_eq!((answer.await, asked.get()), (Ok(7), 3));

        let timeout = Duration::from_millis(100);
        let began = Instant::now();
        let late = retry_until_leader(leader.clone(), timeout, async || refused(ErrorCode::Unavailable)).await;
        assert_eq!(late, refused(ErrorCode::Unavailable));
        assert!(began.elapsed() >= timeout);
        asked.set(0);
        let trimmed = retry_until_leader(leader, Duration::from_secs(60), || {
            asked.set(asked.get() + 1);
            async move { refused(ErrorCode::Trimmed) }
        });
        assert_eq!((trimmed.await, asked.get()), (refused(ErrorCode::Trimmed), 1), "no leader would help");
    }
}
