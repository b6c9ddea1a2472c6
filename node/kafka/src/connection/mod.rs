//! Accepts connections, and answers their requests in order.
//!
//! Produce requests are pipelined, so that a client's batches share a sync. Any other request runs
//! alone, as in Kafka: it waits for all earlier requests, and all later requests wait for it.
//!
//! Before a certificate expires, the connection is closed between two requests: see [`Drain`].

pub(crate) mod sasl;
pub(crate) mod session;

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use graven_net::server::Origin;
use graven_net::tls::{Drain, Port, PortTls, Trusted, UnixTime, Verified};
use graven_net::{open_files, task};
use graven_node::handle::{BudgetCharge, OwnerOnly, Pace, is_refusal};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tracing::{debug, info, warn};

use self::sasl::{Login, Step, too_many_connections};
use self::session::{KafkaPort, Session};
use super::apis::{self, Api, Request};
use super::fetch::Readers;
use super::produce::{Failover, Produced};
use super::wire::Malformed;
use super::{offsets, produce, topics, transactions};
use crate::cluster::{absent, inspect, metadata};
use crate::groups::coordinator::led_term;
use crate::groups::membership::Waiting;
use crate::groups::{admin, commits, membership};
use crate::produce::writers::Writers;
use crate::topics::configs;
use crate::transactions::end_order::Accepted;

/// Accepts connections until the port's runtime ends.
pub(crate) async fn accept(listener: std::net::TcpListener, port: Arc<KafkaPort>) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(cause) => return warn!("cannot use the Kafka port: {cause}"),
    };
    if let Ok(address) = listener.local_addr() {
        info!(%address, plain = port.node.config().http.plain, "Kafka port open");
    }

    let login_slots = Arc::new(Semaphore::new(port.node.config().limits.connections));
    let owner_only = OwnerOnly::of(port.node.config());
    loop {
        let Ok((mut stream, address)) = listener.accept().await else {
            // Accepting usually fails because the process has reached its limit of open files.
            tokio::time::sleep(ACCEPT_AGAIN).await;
            continue;
        };
        // Makes closing the socket send a TCP reset, also if the process is killed. The franz-go
        // client retries after a reset, but gives up after an orderly close before the first
        // response.
        let _ = stream.set_zero_linger();

        if open_files::is_reserved(&stream) {
            let message = "the node is near its limit of open files; raise LimitNOFILE or ulimit -n";
            log_end(&port, address, &io::Error::new(io::ErrorKind::QuotaExceeded, message));
            continue;
        }
        if let Some(Err(refusal)) = owner_only.as_ref().map(|owner_only| owner_only.check(&stream)) {
            log_end(&port, address, &io::Error::new(io::ErrorKind::PermissionDenied, refusal.message));
            continue;
        }
        let Ok(login_slot) = Arc::clone(&login_slots).try_acquire_owned() else {
            log_end(&port, address, &too_many_connections());
            continue;
        };

        let accepted = port.end_order.accept(led_term(&port.node));
        let port = Arc::clone(&port);
        task::spawn(async move {
            let _open = port.brokers.connection();
            let is_unfit = port.brokers.is_unfit();
            let ended = tokio::select! {
                biased;
                () = port.brokers.unfit(), if !is_unfit => return,
                () = tokio::time::sleep(REDIRECT_TIMEOUT), if is_unfit => return,
                ended = serve(&port, &mut stream, address, accepted, login_slot, is_unfit) => ended,
            };

            let is_busy =
                |cause: &io::Error| matches!(cause.kind(), io::ErrorKind::QuotaExceeded | io::ErrorKind::ResourceBusy);
            if !is_unfit && !ended.as_ref().is_err_and(is_busy) {
                // The socket was set to close with a TCP reset. Switch back to an orderly close,
                // because a reset could discard the last responses.
                let _ = rustix::net::sockopt::set_socket_linger(&stream, None);
            }
            if let Err(cause) = ended {
                log_end(&port, address, &cause);
            }
        });
    }
}

/// Logs why a connection ended. A reached limit, a refused user or a malformed request is logged as
/// a warning, because the client gets no error message in those cases.
fn log_end(port: &KafkaPort, address: SocketAddr, cause: &io::Error) {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, Unsupported};
    let is_refused = matches!(cause.kind(), PermissionDenied | QuotaExceeded | Unsupported);
    if is_refused && port.may_warn() {
        warn!(%address, "closed a Kafka connection: {cause}");
    } else {
        debug!(%address, "Kafka connection ended: {cause}");
    }
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Serves one connection. `login_slot` is the connection's slot in the limit on unauthenticated
/// connections. The slot is released after the login.
async fn serve(
    port: &Arc<KafkaPort>,
    stream: &mut TcpStream,
    address: SocketAddr,
    accepted: Accepted,
    login_slot: impl Send,
    is_unfit: bool,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let greet = async {
        let Secured { mut link, certificate, presented } = secure(port, stream, address).await?;
        let caller_not_after = certificate.as_ref().map(|(_, trusted)| trusted.not_after());

        // If this node lags or has no leader, reset a connection that begins with `ApiVersions`.
        // Most clients begin so, and then try another node. Other connections are served: kafkajs
        // skips `ApiVersions` when it reconnects, and keeps asking the same node until a metadata
        // response names another node.
        if is_unfit && link.next_api().await? == Api::Versions as i16 {
            return Err(io::Error::other("this node lags or has no leader"));
        }

        let mut login = Login::new(port, certificate);
        // Wait for a SASL login only if the caller is still unknown. A client with a certificate
        // may connect long before its first request, and must not hit the login timeout.
        if !login.is_known() {
            log_in(&mut link, &mut login).await?;
        }
        let drain = presented.map_or(Drain::NEVER, |presented| presented.drain(caller_not_after));
        Ok((link, login, drain))
    };
    let (mut link, mut login, drain) = timeout(LOGIN_TIMEOUT, greet).await??;

    let mut counted = login.count()?;
    drop(login_slot);
    if login.may_begin_sasl() {
        tokio::select! {
            ended = timeout(IDLE_TIMEOUT, log_in(&mut link, &mut login)) => ended??,
            () = drain.closes.passed() => return Ok(()),
        }
        drop(counted);
        counted = login.count()?;
    }

    let service = Arc::new(port.node.admit(login.caller()?));
    let session = Session { port: Arc::clone(port), service, address: address.ip(), accepted };
    let mut connection = Connection {
        link,
        login: &login,
        session,
        drain,
        writers: Writers::default(),
        failover: Failover::default(),
        readers: Readers::default(),
    };

    let tls = port.node.tls();
    let presents_node = !port.node.config().http.plain && !tls.has_own_chain(Port::Kafka);
    let ended = tokio::select! {
        // Check the credentials before serving requests: they may have expired or been revoked
        // while the connection waited for its first request.
        biased;
        () = login.ended() => Ok(()),
        () = drain.ends.passed() => Ok(()),
        () = tls.authority_changed(), if presents_node => Ok(()),
        ended = Origin::scope(Some(login.origin(address)), connection.run()) => ended,
    };
    drop(counted);
    ended
}

/// A connection after its TLS handshake, if the port has TLS.
struct Secured<'a> {
    link: Link<'a>,
    /// The client's certificate, if it has presented one.
    certificate: Option<(Verified, Trusted)>,
    presented: Option<PortTls>,
}

async fn secure<'a>(port: &KafkaPort, stream: &'a mut TcpStream, address: SocketAddr) -> io::Result<Secured<'a>> {
    if port.node.config().http.plain {
        let link = Link::new(Box::new(stream));
        return Ok(Secured { link, certificate: None, presented: None });
    }

    let tls = port.node.tls();
    let presented = tls.port_tls(Port::Kafka).map_err(io::Error::other)?;
    let report_failure = |cause: &io::Error| {
        tls.log_failed_handshake("Kafka", address, cause);
        if is_refusal(cause) && !tls.has_own_chain(Port::Kafka) {
            tls.note_refusal(address.ip());
        }
    };
    let stream = TlsAcceptor::from(presented.config.clone()).accept(stream).await.inspect_err(report_failure)?;

    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = Verified::of_chain(chain).ok().map(|verified| (verified, tls.trust_from(address.ip(), chain)));
    let link = Link::new(Box::new(stream));
    Ok(Secured { link, certificate, presented: Some(presented) })
}

/// Answers requests until SASL has succeeded, or until a request arrives that is not part of a
/// login.
async fn log_in(link: &mut Link<'_>, login: &mut Login<'_>) -> io::Result<()> {
    loop {
        let len = link.next_len().await?;
        if len > BUFFER_BYTES - 4 {
            return Ok(());
        }
        link.fill(4 + len).await?;
        let Some(Step { response, is_last }) = login.answer(&link.buffer[4..4 + len]).await? else { return Ok(()) };
        link.buffer.advance(4 + len);
        link.write(&response).await?;
        if is_last {
            return Ok(());
        }
    }
}

/// A socket, with a buffer of the request bytes received so far.
struct Link<'a> {
    socket: Box<dyn Socket + 'a>,
    buffer: BytesMut,
    pace: Pace,
}

impl<'a> Link<'a> {
    fn new(socket: Box<dyn Socket + 'a>) -> Link<'a> {
        Link { socket, buffer: BytesMut::new(), pace: Pace::new(produce::TURN_BYTES) }
    }

    /// Reads until the buffer has `len` bytes. Cancel safe.
    async fn fill(&mut self, len: usize) -> io::Result<()> {
        while self.buffer.len() < len {
            self.buffer.reserve((len - self.buffer.len()).max(READ_BYTES));
            self.pace.maybe_yield().await;
            match self.socket.read_buf(&mut self.buffer).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.pace.add(read),
            }
        }
        Ok(())
    }

    /// Returns the length of the next request, without removing the request from the buffer. Cancel
    /// safe.
    async fn next_len(&mut self) -> io::Result<usize> {
        self.fill(4).await?;
        let len = (&self.buffer[..]).get_u32() as usize;
        if len > REQUEST_BYTES_MAX {
            let why = format!("a request has {len} bytes, the limit is {REQUEST_BYTES_MAX}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        Ok(len)
    }

    /// Returns the API key of the next request, without removing the request from the buffer.
    async fn next_api(&mut self) -> io::Result<i16> {
        self.fill(6).await?;
        Ok((&self.buffer[4..]).get_i16())
    }

    /// Closes the connection, and discards any requests that the client has sent meanwhile. Leaving
    /// them unread would cause a TCP reset, which may destroy the last responses.
    async fn close(&mut self) -> io::Result<()> {
        let close = async {
            self.socket.shutdown().await?;
            tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await
        };
        timeout(LOGIN_TIMEOUT, close).await?.map(drop)
    }

    async fn write(&mut self, response: &[u8]) -> io::Result<()> {
        self.write_vectored(&mut [IoSlice::new(response)]).await
    }

    async fn write_vectored(&mut self, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        let write = async move {
            while slices.iter().any(|slice| !slice.is_empty()) {
                match self.socket.write_vectored(slices).await? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => IoSlice::advance_slices(&mut slices, written),
                }
            }
            self.socket.flush().await
        };
        timeout(TRANSFER_TIMEOUT, write).await?
    }
}

struct Connection<'a> {
    link: Link<'a>,
    login: &'a Login<'a>,
    session: Session,
    drain: Drain,
    writers: Writers,
    failover: Failover,
    readers: Readers,
}

impl Connection<'_> {
    async fn run(&mut self) -> io::Result<()> {
        let mut produced = VecDeque::<Produced>::new();
        loop {
            let ended = match self.step(&mut produced).await {
                Ok(ControlFlow::Continue(())) if UnixTime::now() <= self.drain.closes => continue,
                ended => ended,
            };
            // Finish the pending produce requests: a client may half-close its socket and still
            // read, and a client with `acks=0` disconnects without waiting.
            while !produced.is_empty() {
                self.respond(&mut produced).await?;
            }
            return match ended {
                Ok(_) => self.link.close().await,
                Err(cause) => Err(cause),
            };
        }
    }

    /// Answers the oldest produce request, or handles the next request, whichever is ready first.
    /// Returns `Break` if the connection is idle and should close because a certificate expires
    /// soon.
    async fn step(&mut self, produced: &mut VecDeque<Produced>) -> io::Result<ControlFlow<()>> {
        let has_room = produced.len() < PIPELINE_MAX;
        let len = match produced.front_mut() {
            None => tokio::select! {
                biased;
                len = timeout(IDLE_TIMEOUT, self.link.next_len()) => Some(len??),
                () = self.drain.begins.passed() => return Ok(ControlFlow::Break(())),
            },
            Some(oldest) => tokio::select! {
                biased;
                () = oldest.finished() => None,
                len = self.link.next_len(), if has_room => Some(len?),
            },
        };
        match len {
            Some(len) => self.handle(len, produced).await?,
            None => self.respond(produced).await?,
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Handles the next request, which has `len` bytes.
    async fn handle(&mut self, len: usize, produced: &mut VecDeque<Produced>) -> io::Result<()> {
        let (frame, charge) = self.receive(len).await?;
        self.login.check_during_pause().await?;
        let mut request = Request::parse(&frame).map_err(|_| apis::unsupported(&frame))?;
        if request.api == Api::Produce {
            let pace = &mut self.link.pace;
            produced.push_back(produce::produce(&self.session, &mut self.writers, request, &frame, pace).await?);
            return Ok(());
        }

        while !produced.is_empty() {
            self.respond(produced).await?;
        }
        let port = request.api.may_use_groups().then(|| Arc::clone(&self.session.port));
        // Box this future, so that an idle connection does not hold memory for the state of the
        // largest request handler.
        let answer = Box::pin(self.answer(&mut request));
        let waiting = match port {
            Some(port) => port.coordinator.serially(answer).await?,
            None => answer.await?,
        };

        let mut to = request.to;
        if let Some(waiting) = waiting {
            // Release the request's memory before waiting: other members of the group may need that
            // memory for their own requests.
            drop((frame, charge));
            waiting.respond(&mut to).await;
        }
        self.link.write_vectored(&mut to.finish_vectored()).await
    }

    /// Reads a request of `len` bytes. A large request is first charged to the caller's memory
    /// budget.
    async fn receive(&mut self, len: usize) -> io::Result<(Bytes, Option<BudgetCharge>)> {
        let Session { port, service, .. } = &self.session;
        let is_large = len > BUFFER_BYTES;
        let charge = if is_large { port.requests.charge(&service.caller.name, len).await } else { None };
        if self.link.buffer.len() < 4 + len {
            timeout(TRANSFER_TIMEOUT, self.link.fill(4 + len)).await??;
        }

        self.link.buffer.advance(4);
        let frame = self.link.buffer.split_to(len).freeze();
        if is_large {
            self.link.buffer = BytesMut::from(&self.link.buffer[..]);
        }
        Ok((frame, charge))
    }

    /// Waits for the oldest produce request, and answers it. Later requests that have finished are
    /// answered in the same socket write.
    async fn respond(&mut self, produced: &mut VecDeque<Produced>) -> io::Result<()> {
        if let Some(oldest) = produced.front_mut() {
            oldest.finished().await;
        }

        let mut responses = Vec::new();
        let mut ended = Ok(());
        while let Some(oldest) = produced.pop_front() {
            match oldest.response(&mut self.failover) {
                Ok(Some(response)) if responses.is_empty() => responses = response,
                Ok(response) => responses.extend(response.unwrap_or_default()),
                Err(cause) => ended = Err(cause),
            }
            let has_room = ended.is_ok() && responses.len() < BUFFER_BYTES;
            if !has_room || produced.front_mut().is_none_or(|next| next.finished().now_or_never().is_none()) {
                break;
            }
        }

        if !responses.is_empty() {
            self.link.write(&responses).await?;
        }
        ended
    }

    /// Handles a request and encodes its response. If the request must wait for other members of
    /// its consumer group, returns the waiting request instead.
    async fn answer(&mut self, Request { api, client_id, from, to }: &mut Request<'_>) -> io::Result<Option<Waiting>> {
        let session = &self.session;
        match api {
            Api::Versions => apis::versions(to),
            Api::Metadata => metadata::metadata(session, from, to).await?,
            Api::FindCoordinator => metadata::find_coordinator(session, from, to).await?,
            Api::InitProducerId => transactions::init_producer(session, from, to).await?,
            Api::AddPartitionsToTxn => transactions::add_partitions(session, from, to).await?,
            Api::AddOffsetsToTxn => transactions::add_offsets(session, from, to).await?,
            Api::TxnOffsetCommit => transactions::commit_offsets(session, from, to).await?,
            Api::EndTxn => transactions::end(session, from, to).await?,
            Api::Fetch => self.readers.fetch(session, from, to).await?,
            Api::ListOffsets => offsets::list(session, from, to).await?,
            Api::DeleteRecords => offsets::delete_records(session, from, to).await?,
            Api::CreateTopics => topics::create(session, from, to).await?,
            Api::CreatePartitions => topics::grow(session, from, to).await?,
            Api::DeleteTopics => topics::delete(session, from, to).await?,
            Api::DescribeConfigs => configs::describe(session, from, to).await?,
            Api::IncrementalAlterConfigs => configs::alter(session, from, to).await?,
            Api::AlterConfigs => configs::replace(session, from, to).await?,
            Api::DescribeCluster => inspect::cluster(session, from, to).await?,
            Api::DescribeQuorum => inspect::quorum(session, from, to).await?,
            Api::DescribeLogDirs => inspect::log_dirs(session, from, to).await?,
            Api::DescribeProducers => inspect::producers(session, from, to).await?,
            Api::ListPartitionReassignments => absent::reassignments(to),
            Api::DescribeAcls => absent::acls(to),
            Api::DescribeClientQuotas => absent::quotas(to),
            Api::DescribeUserScramCredentials => absent::scram_users(from, to)?,
            Api::ListTransactions => transactions::list(session, from, to).await?,
            Api::JoinGroup => return Ok(Some(membership::join(session, client_id, from).await?)),
            Api::SyncGroup => return Ok(Some(membership::sync(session, from)?)),
            Api::Heartbeat => membership::heartbeat(session, from, to)?,
            Api::LeaveGroup => membership::leave(session, from, to).await?,
            Api::OffsetCommit => commits::commit(session, from, to).await?,
            Api::OffsetFetch => commits::fetch(session, from, to).await?,
            Api::OffsetDelete => commits::delete(session, from, to).await?,
            Api::ListGroups => admin::list(session, from, to).await?,
            Api::DescribeGroups => admin::describe(session, from, to).await?,
            Api::DeleteGroups => admin::delete(session, from, to).await?,
            Api::Produce | Api::SaslHandshake | Api::SaslAuthenticate => return Err(Malformed.into()),
        }
        Ok(None)
    }
}

impl From<Malformed> for io::Error {
    fn from(_: Malformed) -> io::Error {
        let why = "a request is malformed or out of place";
        io::Error::new(io::ErrorKind::Unsupported, why)
    }
}

/// Maximum size of a request. Equals Kafka's `socket.request.max.bytes`, because clients build
/// requests up to that size. If a request is larger than its caller's share of the memory budget,
/// it is charged that whole share.
const REQUEST_BYTES_MAX: usize = 100 << 20;
/// A request up to this size is not charged to the memory budget.
const BUFFER_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 4 << 10;
/// Maximum number of unanswered produce requests on a connection.
const PIPELINE_MAX: usize = 64;
/// Time limit for the TLS handshake and SASL.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for receiving a request once its first bytes have arrived, and for sending a
/// response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Idle timeout of a connection. Equals Kafka's `connections.max.idle.ms`, which clients expect.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Lifetime of a connection that was accepted while the node lagged or had no leader.
const REDIRECT_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{COPIED_BYTES_MAX, Writer};

    #[tokio::test]
    async fn a_response_of_several_buffers_survives_short_writes() {
        let mut copied = Writer::new(0, 7);
        let mut vectored = Writer::new(0, 7);
        for len in [COPIED_BYTES_MAX + 1, 0, COPIED_BYTES_MAX, 3 * COPIED_BYTES_MAX] {
            let bytes = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
            copied.bytes(&bytes);
            vectored.owned_bytes(bytes);
        }

        let (socket, mut client) = tokio::io::duplex(1000);
        let send = async {
            let mut link = Link::new(Box::new(socket));
            link.write_vectored(&mut vectored.finish_vectored()).await
        };
        let mut received = Vec::new();
        tokio::try_join!(send, client.read_to_end(&mut received)).expect("the pipe works");

        assert_eq!(received, copied.finish());
    }
}
