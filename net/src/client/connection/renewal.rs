//! Replaces a connection before the client's or the node's certificate expires.
//!
//! The new connection is made first, and takes all new requests. The old one stays open for a
//! while, so that requests in flight get their answers.

use std::sync::{Arc, Weak};

use super::link::Link;
use super::pool::ConnectionPool;
use crate::tls::{next_renewal, retirement};

/// Replaces the connection `link` before the client's or the node's certificate expires. Runs until
/// that connection has ended, and closes it at the latest when a certificate expires.
pub(crate) async fn keep_renewed(pool: Weak<ConnectionPool>, link: Arc<Link>) {
    let retired = async {
        loop {
            next_renewal(link.not_after).passed().await;
            let Some(pool) = pool.upgrade() else { return std::future::pending().await };
            if pool.renew(&link).await {
                break;
            }
        }
        link.is_replaced.send_replace(true);
        retirement(link.not_after).passed().await;
    };

    let reason = tokio::select! {
        _ = link.closed() => return,
        () = retired => "new certificate",
        () = link.not_after.passed() => "a certificate has expired",
    };
    link.close(reason);
}
