//! Two endpoints with generated certificates exchange Raft messages over QUIC, on loopback.
//!
//! `cargo run -p graven-net --example two_peers`

use std::path::Path;
use std::time::Duration;

use graven_net::peer::{PeerConfig, PeerEvent, PeerPlane, Roster, RosterEntry};
use graven_net::tls::{Authority, TlsFiles, TlsIdentity};
use graven_raft::{LogId, Message, NodeId, Term};
use tokio::sync::mpsc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Every certificate names its cluster. A real cluster draws this id at random.
const CLUSTER: u128 = 7;
const CANDIDATE: NodeId = NodeId(1);
const VOTER: NodeId = NodeId(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let authority = Authority::create(CLUSTER)?;
    let mut candidate = Peer::start(CANDIDATE, &authority, dir.path()).await?;
    let mut voter = Peer::start(VOTER, &authority, dir.path()).await?;

    // The system has chosen the ports, so the addresses are known only now.
    let members = [(CANDIDATE, candidate.entry.clone()), (VOTER, voter.entry.clone())];
    let roster = Roster { members: members.into(), newest: VOTER };
    candidate.plane.set_roster(roster.clone());
    voter.plane.set_roster(roster);
    candidate.connected().await?;
    voter.connected().await?;

    let request = Message::Vote { term: Term(1), last: LogId::default(), transfer: false };
    candidate.plane.send(VOTER, &request)?;
    assert_eq!(voter.receive().await?, request);

    let reply = Message::VoteReply { term: Term(1), granted: true };
    voter.plane.send(CANDIDATE, &reply)?;
    assert_eq!(candidate.receive().await?, reply);

    candidate.plane.close().await;
    voter.plane.close().await;
    Ok(())
}

struct Peer {
    plane: PeerPlane,
    events: mpsc::Receiver<PeerEvent>,
    /// How other nodes reach and recognise this one.
    entry: RosterEntry,
}

impl Peer {
    /// Writes a new certificate into `dir`, and listens on a free port.
    async fn start(id: NodeId, authority: &Authority, dir: &Path) -> Result<Peer> {
        let name = format!("n{id}");
        let files = TlsFiles {
            ca: dir.join(format!("{name}-ca.crt")),
            certificate: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
        };
        std::fs::write(&files.ca, authority.certificate_pem())?;
        authority.issue_node(&name, id.0, ["127.0.0.1"])?.save(&files.certificate, &files.key)?;

        // A real node draws this number when its storage is created. Its peers then notice if it
        // comes back with an empty disk.
        let incarnation = u128::from(id.0) << 64;
        let config = PeerConfig::new("127.0.0.1:0".parse()?, CLUSTER, id, incarnation);
        let (sender, events) = mpsc::channel(64);
        let plane = PeerPlane::start(config, TlsIdentity::load(files)?, Roster::default(), sender).await?;

        let entry = RosterEntry { name, address: plane.local_address().to_string(), incarnation };
        Ok(Peer { plane, events, entry })
    }

    async fn connected(&mut self) -> Result<()> {
        loop {
            if let PeerEvent::Up { node } = self.next_event().await? {
                println!("{} is connected to node {node}", self.entry.name);
                return Ok(());
            }
        }
    }

    async fn receive(&mut self) -> Result<Message> {
        loop {
            if let PeerEvent::Message { from, message } = self.next_event().await? {
                println!("{} received from node {from}: {message:?}", self.entry.name);
                return Ok(message);
            }
        }
    }

    async fn next_event(&mut self) -> Result<PeerEvent> {
        let event = tokio::time::timeout(Duration::from_secs(60), self.events.recv()).await?;
        Ok(event.ok_or("the endpoint has stopped")?)
    }
}
