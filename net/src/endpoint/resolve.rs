//! Name resolution that tolerates slow and failing name servers.
//!
//! A lookup takes 5 s for each name server that is down, which is longer than a dial may take. So
//! the process remembers the last answer for each name. Every call still asks the system, but uses
//! the remembered answer if the new one is late or an error. An outdated address is harmless,
//! because every dial verifies the certificate.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::lock::lock;

/// Resolves `HOST:PORT`. The lookup continues if the future is dropped, and serves later calls.
///
/// # Errors
/// The lookup failed, and no earlier answer is remembered.
pub async fn lookup(address: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    match address.parse() {
        Ok(numeric) => Ok(vec![numeric]),
        Err(_) => RESOLVER.lookup(address, ask_system).await,
    }
}

/// Why a name was not resolved.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ResolveError {
    #[error("{0}")]
    System(Arc<io::Error>),
    #[error("no name server answers")]
    NoAnswer,
    #[error("cannot start a thread to resolve the name: {0}")]
    Thread(Arc<io::Error>),
}

static RESOLVER: Resolver = Resolver { names: Mutex::new(BTreeMap::new()) };

struct Resolver {
    names: Mutex<BTreeMap<String, watch::Sender<Name>>>,
}

struct Name {
    /// The last successful answer, or the last error if there was none.
    answer: Resolution,
    /// When the running lookup began. At most one lookup runs for each name.
    asked_at: Option<Instant>,
}

type Resolution = Result<Vec<SocketAddr>, ResolveError>;

impl Resolver {
    async fn lookup(&self, address: &str, ask: impl FnOnce(&str) -> Resolution + Send + 'static) -> Resolution {
        let mut name = self.maybe_start(address, ask);

        let deadline = match &*name.borrow() {
            Name { answer: Ok(_), asked_at: Some(asked_at) } => *asked_at + FRESH_ANSWER_WAIT,
            _ => Instant::now() + FIRST_ANSWER_WAIT,
        };
        let _late = timeout_at(deadline, name.wait_for(|name| name.asked_at.is_none())).await.is_err();

        name.borrow().answer.clone()
    }

    /// Starts a lookup of `address`, unless one is running.
    fn maybe_start(
        &self,
        address: &str,
        ask: impl FnOnce(&str) -> Resolution + Send + 'static,
    ) -> watch::Receiver<Name> {
        let mut names = lock(&self.names);
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.borrow().asked_at.is_some());
        }

        let unanswered = || Name { answer: Err(ResolveError::NoAnswer), asked_at: None };
        let name = names.entry(address.to_owned()).or_insert_with(|| watch::Sender::new(unanswered()));
        if name.borrow().asked_at.is_some() {
            return name.subscribe();
        }
        name.send_modify(|name| name.asked_at = Some(Instant::now()));

        // The lookup gets a thread of its own. On tokio's blocking pool, it would delay the
        // program's exit until it returns.
        let address = address.to_owned();
        let result = name.clone();
        let thread = std::thread::Builder::new().name("graven-resolve".to_owned());
        if let Err(cause) = thread.spawn(move || finish(&result, ask(&address))) {
            finish(name, Err(ResolveError::Thread(Arc::new(cause))));
        }
        name.subscribe()
    }
}

fn finish(name: &watch::Sender<Name>, answer: Resolution) {
    name.send_modify(|name| {
        name.asked_at = None;
        if answer.is_ok() || name.answer.is_err() {
            name.answer = answer;
        }
    });
}

fn ask_system(address: &str) -> Resolution {
    address.to_socket_addrs().map(Iterator::collect).map_err(|cause| ResolveError::System(Arc::new(cause)))
}

/// How long a call waits for a lookup before it uses the remembered answer. This is shorter than
/// the timeout of a client's liveness probe, which also resolves a name.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(50);
/// How long the first lookup of a name may take: glibc tries three servers twice, for 5 s each.
const FIRST_ANSWER_WAIT: Duration = Duration::from_secs(30);
/// The cache of answers is cleared when it holds this many names. A cluster uses two names for each
/// node.
const NAMES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(port: u16) -> Resolution {
        Ok(vec![([127, 0, 0, 1], port).into()])
    }

    async fn until_answered(resolver: &Resolver) {
        let mut name = lock(&resolver.names)["n1:1"].subscribe();
        name.wait_for(|name| name.asked_at.is_none()).await.expect("the resolver exists");
    }

    #[tokio::test]
    async fn the_last_answer_bridges_a_slow_or_failing_name_server() {
        let resolver = Resolver { names: Mutex::default() };
        let unknown = resolver.lookup("n1:1", |_| Err(ResolveError::System(io::Error::other("unknown").into()))).await;
        assert_eq!(unknown.unwrap_err().to_string(), "unknown");
        assert_eq!(resolver.lookup("n1:1", |_| answer(1)).await.ok(), answer(1).ok());

        let (release, released) = std::sync::mpsc::channel();
        assert_eq!(resolver.lookup("n1:1", move |_| released.recv().expect("an answer")).await.ok(), answer(1).ok());
        assert_eq!(resolver.lookup("n1:1", |_| answer(9)).await.ok(), answer(1).ok(), "no second lookup starts");

        release.send(answer(2)).expect("the lookup waits");
        until_answered(&resolver).await;
        assert_eq!(resolver.lookup("n1:1", |_| Err(ResolveError::NoAnswer)).await.ok(), answer(2).ok());
    }
}
