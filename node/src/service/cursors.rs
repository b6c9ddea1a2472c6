//! Requests about named cursors, which store consumers' positions in the log.

use graven_net::server::Response;
use graven_replica::Replica;

use crate::context::ReplicatedLog;
use crate::requests::ask::inspect_linearizable;
use crate::requests::refused::Refused;

/// Maximum number of cursors in one response. Even with the longest names, that many cursors take
/// only 38 KiB of the 64 KiB message limit.
const PAGE: usize = 512;

pub(super) async fn get(log: &ReplicatedLog, name: String) -> Result<Response, Refused> {
    let offset = inspect_linearizable(log, move |replica| replica.cursor(&name)).await?;
    Ok(Response::Cursor { offset: offset.map(|offset| offset.0) })
}

/// Lists one page of cursors, starting with the first name that sorts after `after`.
pub(super) async fn list(log: &ReplicatedLog, after: String) -> Result<Response, Refused> {
    let found = move |replica: &Replica| -> Vec<(String, u64)> {
        let cursors = replica.cursors_after(&after).take(PAGE + 1);
        cursors.map(|(name, offset)| (name.to_owned(), offset.0)).collect()
    };
    let mut cursors = inspect_linearizable(log, found).await?;
    let more = cursors.len() > PAGE;
    cursors.truncate(PAGE);
    Ok(Response::Cursors { cursors, more })
}
