//! Serves operations, and calls to the program that embeds this node. Both use the same framing.

use bytes::Bytes;
use graven_protocol::call::{CALL_BYTES_MAX, CallReply};
use graven_protocol::operation::OPERATION_BYTES_MAX;
use graven_protocol::{Action, MAX_MESSAGE_BYTES, StreamKind};

use super::append::AppendContext;
use super::context::{ServerContext, Violation, check_role};
use super::keys::read_value;
use super::{Caller, ErrorCode, Failure, LeaderView, Service, streams};
use crate::chunk_writer::finish;
use crate::wire;

/// Serves a stream that carries one operation, or one call to the program that embeds the node.
///
/// # Errors
/// The client's bytes are not a valid request.
pub(super) async fn serve<S: Service>(
    context: &ServerContext<S>,
    (caller, kind): (Caller, StreamKind),
    appends: &AppendContext,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Result<(), Violation> {
    let mut len = [0; 4];
    if !matches!(tokio::time::timeout(context.handshake_timeout, recv.read_exact(&mut len)).await, Ok(Ok(()))) {
        return Ok(());
    }
    let limit = if kind == StreamKind::Call { CALL_BYTES_MAX } else { OPERATION_BYTES_MAX };
    let read = read_value(context, appends, &mut recv, (u32::from_le_bytes(len) as usize, limit)).await?;
    let Some((request, _charge)) = read else { return Ok(()) };
    // Resolves if the client cancels. The pending call is then dropped.
    let stopped = send.stopped();
    let answer = async {
        if kind == StreamKind::Operation {
            return operate(context, caller, request).await;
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
    let (reply, answer) = match answer {
        Ok(Ok(answer)) if answer.len() > limit => {
            let message = format!("the program's answer has {} bytes, the limit is {limit}", answer.len());
            (CallReply::Failed(Failure::unknown(ErrorCode::Internal, message)), Bytes::new())
        }
        Ok(Ok(answer)) => (CallReply::Answered { bytes: answer.len() as u32 }, answer),
        Ok(Err(view)) => (CallReply::NotLeader(view), Bytes::new()),
        Err(failure) => (CallReply::Failed(failure), Bytes::new()),
    };
    if let Ok(head) = wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&reply)
        && send.write_all_chunks(&mut [head.into(), answer]).await.is_ok()
    {
        finish(&mut send).await;
    }
    Ok(())
}

/// Executes an operation within the caller's request limits. The caller's role is not checked here:
/// only the service knows which role each operation needs.
async fn operate<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    envelope: Bytes,
) -> Result<Result<Bytes, LeaderView>, Failure> {
    let _permit = streams::acquire_permit(context, &caller).await;
    context.service.operate(caller, envelope).await
}
