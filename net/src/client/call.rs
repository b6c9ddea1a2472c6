//! Calls to the program that embeds the nodes.

use std::sync::Arc;

use bytes::Bytes;

use super::dial::Link;
use super::send_once::{Reply, send_once};
use super::{Client, RequestError};
use crate::protocol::call::{CALL_BYTES_MAX, CALLS_LEVEL, CallReply};
use crate::protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};
use crate::wire;

impl Client {
    /// Calls the program that embeds the nodes of the cluster, on the leader, and returns its
    /// answer. The program receives the name in the caller's certificate. Needs the role append.
    /// Request and answer have at most 1 MiB.
    ///
    /// ```no_run
    /// # use graven_net::client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let balance = client.call("deposit 5").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The program's own failure; `usage` when the nodes run no such program; `too_large`;
    /// `unavailable` or `timeout` when there is no leader; `forbidden`. With the outcome *unknown*
    /// the call may have taken effect; it is not retried.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the program's work at its next await point, but not a record
    /// that it has already proposed.
    pub async fn call(&self, request: impl Into<Bytes>) -> Result<Bytes, RequestError> {
        let request = request.into();
        if request.len() > CALL_BYTES_MAX {
            let message = format!("the request has {} bytes, the limit is {CALL_BYTES_MAX}", request.len());
            return Err(Failure::refused(ErrorCode::TooLarge, message).into());
        }
        let unknown = |cause: &str| {
            Failure::unknown(ErrorCode::Unavailable, format!("the call may or may not have taken effect: {cause}"))
        };
        Ok(send_once(&self.inner.pool, |link| exchange(link, request.clone()), unknown).await?)
    }
}

async fn exchange(link: Arc<Link>, request: Bytes) -> Result<Reply<Bytes>, String> {
    if link.feature_level < CALLS_LEVEL {
        let message = format!("node {} does not support calls; upgrade it first", link.name);
        return Ok(Reply::Failed(Failure::refused(ErrorCode::Unavailable, message)));
    }
    let (mut send, mut recv) = match link.open(StreamKind::Call).await {
        Ok(stream) => stream,
        Err(cause) => return Ok(Reply::not_sent(&link, &cause)),
    };
    let mut chunks = [Bytes::copy_from_slice(&(request.len() as u32).to_le_bytes()), request];
    send.write_all_chunks(&mut chunks).await.map_err(|cause| cause.to_string())?;
    send.finish().map_err(|cause| cause.to_string())?;
    let reply = wire::read_prefixed::<MAX_MESSAGE_BYTES, CallReply>(&mut recv).await;
    match reply.map_err(|cause| cause.to_string())? {
        CallReply::Answered { bytes } if bytes as usize > CALL_BYTES_MAX => {
            Err(format!("the answer has {bytes} bytes, more than allowed"))
        }
        CallReply::Answered { bytes } => {
            let mut answer = vec![0; bytes as usize];
            recv.read_exact(&mut answer).await.map_err(|cause| cause.to_string())?;
            Ok(Reply::Done(answer.into()))
        }
        CallReply::NotLeader(view) => Ok(Reply::NotLeader(view)),
        CallReply::Failed(failure) => Ok(Reply::Failed(failure)),
    }
}
