//! The service: one line for each request and each answer, over TCP, at any node.
//!
//! | request | answer |
//! |---|---|
//! | `put KEY VALUE` | `ok VERSION` |
//! | `get KEY` | `ok VERSION VALUE`, or `ok 0` if the key was never written |
//! | `member` | `ok MEMBER`, which describes this node |
//! | `replace NAME MEMBER` | `ok`, once `MEMBER` has the vote of the node `NAME` |
//!
//! A request that fails gets `refused WHY` if it had no effect, and otherwise `unknown WHY`. The
//! service authenticates nobody, so it listens on loopback only.

use std::net::Ipv4Addr;

use graven::config::NodeConfig;
use graven::{Client, ErrorCode, Failure, MemberChange, NewMember, Node, Outcome, RequestError};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::store::{Reader, Store};

const LINE_BYTES_MAX: u64 = 1 << 20;

/// Runs a node until it fails or `stop` resolves. The service's port is three above the node's port
/// for peers.
pub(crate) async fn run(
    config: NodeConfig,
    stop: impl Future<Output = ()>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, config.listen.peer.port() + 3)).await?;
    // In the data directory, the store is copied and deleted together with the log.
    let store = Store::open(&config.data_dir.join("kv.redb"))?;
    let reader = store.reader();
    let service = Service { node: Node::start(config, store).await?, reader };

    let mut stop = std::pin::pin!(stop);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(connections.spawn(service.clone().serve(accepted?.0))),
            Some(_) = connections.join_next() => {}
            fatal = service.node.failed() => return Err(fatal.into()),
            () = &mut stop => break,
        }
    }

    // The store closes when the machine and the last reader are dropped.
    drop(listener);
    service.node.shutdown().await?;
    connections.shutdown().await;
    Ok(())
}

#[derive(Clone)]
struct Service {
    node: Node<Store>,
    reader: Reader,
}

impl Service {
    async fn serve(self, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let mut line = String::new();
            (&mut stream).take(LINE_BYTES_MAX).read_line(&mut line).await?;
            let Some(request) = line.strip_suffix('\n') else { return Ok(()) };

            let answer = match self.answer(request).await {
                Ok(answer) => format!("ok {answer}"),
                Err(failure) if failure.outcome == Outcome::Refused => format!("refused {failure}"),
                Err(failure) => format!("unknown {failure}"),
            };
            stream.write_all(format!("{}\n", answer.trim_end()).as_bytes()).await?;
        }
    }

    async fn answer(&self, request: &str) -> Result<String, Failure> {
        match *request.splitn(3, ' ').collect::<Vec<_>>() {
            ["put", key, value] => Ok(self.node.submit(format!("{key} {value}")).await?.to_string()),
            ["get", key] => self.get(key.to_owned()).await,
            ["member"] => serde_json::to_string(&self.node.as_member()).map_err(internal),
            ["replace", old, new] => self.replace(old, serde_json::from_str(new).map_err(usage)?).await,
            _ => Err(usage("the requests are put KEY VALUE, get KEY, member, and replace NAME MEMBER")),
        }
    }

    /// A linearizable read, which delays no other request.
    async fn get(&self, key: String) -> Result<String, Failure> {
        self.node.barrier().await?;

        let reader = self.reader.clone();
        let found = tokio::task::spawn_blocking(move || reader.get(&key)).await.map_err(internal)?;
        let (version, value) = found.map_err(internal)?.unwrap_or_default();
        Ok(format!("{version} {value}"))
    }

    async fn replace(&self, old: &str, new: NewMember) -> Result<String, Failure> {
        let replaced = replace_member(&self.node.admin().await?, old, new).await;
        replaced.map(|()| String::new()).map_err(RequestError::into_failure)
    }
}

/// Is refused until `new` has the log and the state, and may be repeated.
async fn replace_member(admin: &Client, old: &str, new: NewMember) -> Result<(), RequestError> {
    let replace = MemberChange::Replace { old: old.to_owned(), new: new.name.clone() };
    if !admin.members().await?.members.iter().any(|member| member.name == new.name) {
        admin.change_members(&MemberChange::Add(new)).await?;
    }
    admin.change_members(&replace).await
}

fn usage(cause: impl std::fmt::Display) -> Failure {
    Failure::refused(ErrorCode::Usage, cause.to_string())
}

fn internal(cause: impl std::fmt::Display) -> Failure {
    Failure::refused(ErrorCode::Internal, cause.to_string())
}
