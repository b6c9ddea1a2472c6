//! Serves operations, and calls to the program that embeds this node. Both use the same framing.

use std::time::Duration;

use bytes::Bytes;
use graven_protocol::call::{CALL_BYTES_MAX, CallReply};
use graven_protocol::operation::OPERATION_BYTES_MAX;
use graven_protocol::{Action, MAX_MESSAGE_BYTES, StreamKind};

use super::append::AppendContext;
use super::context::{ServerContext, check_role};
use super::keys::read_value;
use super::permit::with_permit;
use super::violation::Violation;
use super::{Caller, ErrorCode, Failure, LeaderView, Service, streams};
use crate::framing::chunk_writer::finish;
use crate::wire;

/// Serves a stream that carries one operation, or one call to the program that embeds the node.
///
/// # Errors
/// The client's bytes are not a valid request.
pub(super) async fn serve<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    kind: StreamKind,
    appends: &AppendContext,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Result<(), Violation> {
    let mut len = [0; 4];
    if !matches!(tokio::time::timeout(context.handshake_timeout, recv.read_exact(&mut len)).await, Ok(Ok(()))) {
        return Ok(());
    }
    let limit = if kind == StreamKind::Call { CALL_BYTES_MAX } else { OPERATION_BYTES_MAX };
    let read = read_value(context, appends, &mut recv, u32::from_le_bytes(len) as usize, limit).await?;
    let Some((request, _charge)) = read else { return Ok(()) };

    // Resolves if the client cancels. The pending call is then dropped.
    let stopped = send.stopped();
    let mut permit = None;
    let answer = async {
        if kind == StreamKind::Operation {
            // The caller's role is not checked here, because only the service knows which role each
            // operation needs.
            let acquired = streams::acquire_permit(context, &caller).await;
            let answer;
            (answer, permit) = with_permit(acquired, context.service.operate(caller, request)).await;
            return answer;
        }

        check_role(&caller, Action::Append)?;
        // Waits until the client's request limits admit the call, but releases the concurrency
        // permit at once. The application that embeds the node may take long to answer, and must
        // not block the client's other requests.
        drop(streams::acquire_permit(context, &caller).await);
        context.service.call(caller, request).await
    };
    let answer = tokio::select! {
        answer = answer => answer,
        _ = stopped => return Ok(()),
    };

    let Some(mut reply) = encode_reply(answer, limit) else { return Ok(()) };

    // A large answer holds the request's concurrency permit until it is sent. That bounds the
    // memory of answers that the client has not read.
    let permit = permit.filter(|_| reply[1].len() > MAX_MESSAGE_BYTES);
    let written = tokio::time::timeout(ANSWER_TIMEOUT, send.write_all_chunks(&mut reply)).await;
    drop(permit);

    match written {
        Ok(Ok(())) => finish(&mut send).await,
        Ok(Err(_)) | Err(_) => drop(send.reset(0_u32.into())),
    }
    Ok(())
}

/// Encodes the service's answer as two chunks: a length-prefixed [`CallReply`], and the answer's
/// bytes. An answer of more than `limit` bytes becomes a failure.
pub(super) fn encode_reply(answer: Result<Result<Bytes, LeaderView>, Failure>, limit: usize) -> Option<[Bytes; 2]> {
    let (reply, answer) = match answer {
        Ok(Ok(answer)) if answer.len() > limit => {
            let message = format!("the program's answer has {} bytes, the limit is {limit}", answer.len());
            (CallReply::Failed(Failure::unknown(ErrorCode::Internal, message)), Bytes::new())
        }
        Ok(Ok(answer)) => (CallReply::Answered { bytes: answer.len() as u32 }, answer),
        Ok(Err(view)) => (CallReply::NotLeader(view), Bytes::new()),
        Err(failure) => (CallReply::Failed(failure), Bytes::new()),
    };
    Some([wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&reply).ok()?.into(), answer])
}

/// How long a client may take to read an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
