//! Codes and reasons for closing connections between nodes.

use quinn::{Connection, VarInt};

pub(super) const CLOSE_NORMAL: VarInt = VarInt::from_u32(0);
pub(super) const CLOSE_REFUSED: VarInt = VarInt::from_u32(1);
/// Close code: a newer connection with the same peer replaces this one.
pub(super) const CLOSE_RETIRED: VarInt = VarInt::from_u32(2);
pub(super) const CLOSE_PROTOCOL: VarInt = VarInt::from_u32(3);
pub(super) const CLOSE_EXPIRED: VarInt = VarInt::from_u32(4);
/// Close code: the node has stopped permanently.
pub(super) const CLOSE_STOPPED: VarInt = VarInt::from_u32(5);

/// Closes a connection. The reason is shortened to fit into the packet.
pub(super) fn close(connection: &Connection, code: VarInt, reason: &str) {
    connection.close(code, shorten(reason));
}

pub(super) fn shorten(reason: &str) -> &[u8] {
    reason.as_bytes().get(..REASON_BYTES_MAX).unwrap_or(reason.as_bytes())
}

/// Maximum length of a close reason, so that the close frame fits into one small packet.
const REASON_BYTES_MAX: usize = 300;

/// Closes the connection on drop, unless the connection was taken out of the `Option`. Without this
/// guard, a handshake that fails half-way would leave the connection open until its idle timeout.
pub(super) struct CloseOnDrop(pub(super) Option<Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            close(&connection, CLOSE_NORMAL, "handshake aborted");
        }
    }
}
