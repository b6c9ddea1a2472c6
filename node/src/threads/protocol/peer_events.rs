//! Handles the events of the transport between nodes.

use graven_net::peer::{PeerEvent, Refusal, RefusedBy};
use graven_raft::NodeId;
use graven_replica::Now;
use tracing::{debug, error, warn};

use super::Protocol;
use crate::addresses::moved_members::Reached;
use crate::errors::Fatal;

impl Protocol {
    pub(super) fn on_peer(&mut self, event: PeerEvent) {
        let now = self.now();
        match event {
            PeerEvent::Message { from, message } => self.replica.receive(now, from, message),
            PeerEvent::Append { from, head, frames, held } => {
                self.replica.receive_append(now, from, head, frames);
                self.arrived.push(held);
            }
            PeerEvent::Up { node } => self.on_peer_up(now, node),
            PeerEvent::Down { node, reason } => {
                debug!(node = node.0, %reason, "peer disconnected");
                self.replica.unreachable(now, node);
            }
            PeerEvent::Stopped { node, reason } => self.peer_status.update(|seen| {
                if seen.stopped.insert(node.0, reason.clone()).is_none() {
                    error!("{} has stopped for good: {reason}", self.name_of(node));
                }
            }),
            PeerEvent::Refused { node, address, by, refusal } => {
                if by == RefusedBy::Them && refusal.disowns() {
                    self.peer_status.update(|seen| seen.trouble = Some(refusal.to_string()));
                }

                if let (Some(node), RefusedBy::Them, Refusal::NotMember { .. }) = (node, by, &refusal) {
                    self.peer_status.update(|seen| {
                        seen.removed_by.insert(node.0);
                    });
                }

                let peer = node.map_or_else(|| "another node".to_owned(), |node| self.name_of(node));
                if let Some(node) = node.filter(|_| by == RefusedBy::Them || matches!(refusal, Refusal::Certificate(_)))
                {
                    let cause = format!("the connection with {peer} is refused: {refusal}");
                    self.peer_status.update(|seen| drop(seen.refusals.insert(node.0, cause)));
                }

                match by {
                    RefusedBy::Us => warn!("the connection of {peer} from {address} was refused: {refusal}"),
                    RefusedBy::Them => warn!("{peer} at {address} refused the connection of this node: {refusal}"),
                }
            }
            PeerEvent::Unreachable { node, reason } => {
                let name = self.name_of(node);
                warn!("{name} cannot be reached: {reason}");
                self.peer_status.update(|seen| drop(seen.unreachable.insert(node.0, format!("{name} at {reason}"))));
            }
            // Reports the address at which a peer was reached. Best effort: if the queue is full, a
            // later connection reports the address again.
            PeerEvent::ReachedAt { node, address } => {
                drop(self.channels.reached.try_send(Reached { id: node.0, peer_address: address }))
            }
            PeerEvent::Forwarded(stream) => self.forwarding.spawn(self.listener.clone().serve(stream)),
            PeerEvent::Disowned { by, refusal } => {
                let fatal = Fatal::Disowned { by: by.0, refusal: refusal.to_string() };
                let _ = self.channels.fatal.try_send(fatal);
            }
            other => debug!("peer event {other:?}"),
        }
    }

    fn on_peer_up(&mut self, now: Now, node: NodeId) {
        debug!(node = node.0, "peer connected");
        self.peer_status.update(|seen| {
            seen.trouble = None;
            seen.refusals.remove(&node.0);
            seen.removed_by.remove(&node.0);
            seen.stopped.remove(&node.0);
            seen.unreachable.remove(&node.0);
        });

        if let Some(level) = self.plane.feature_level(node) {
            self.replica.announced(now, node, level);
        }
        self.replica.reachable(now, node);
        // Make `publish_peers` run at the end of this loop iteration, so that the replica learns
        // the new connection's round-trip time at once.
        self.looked = None;
    }
}
