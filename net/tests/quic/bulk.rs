//! Fetches from a real listener, and from a fake one that sends invalid answers.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_frame::{Body, Chain, Frame, Group, HEADER_BYTES, HeaderSpec, Kind};
use graven_net::bulk::{
    ALPN_BULK, BATCH_BYTES, BulkClient, BulkConfig, BulkError, BulkIdentity, BulkSource, CheckpointReader, FrameFilter,
    FrameRange, Refusal, STREAMS_MAX,
};
use graven_net::peer::Roster;
use graven_net::server::{
    AppendReply, Busy, Caller, ErrorCode, Failure, Feed, FeedItem, LeaderView, Opened, Request, Response, Server,
    ServerConfig, Service, SubscribeRequest,
};
use graven_net::tls::{ALPN_CLIENT, Authority, Reload, Role, TlsIdentity, server_name};
use graven_raft::NodeId;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::common::{CLUSTER, House, PATIENCE, bytes, entry, incarnation, name};
use crate::long_path::{Path, until};

/// A service without data for clients.
struct NoService;

struct NoFeed;

impl Feed for NoFeed {
    async fn next(&mut self, _max_bytes: usize) -> FeedItem {
        FeedItem::Done
    }
}

impl Service for NoService {
    type Feed = NoFeed;

    fn append(&self, group: Group, reply: AppendReply) -> Result<(), Busy> {
        Err(Busy(Box::new((group, reply))))
    }

    async fn ready(&self) {
        std::future::pending().await
    }

    async fn unary(&self, _caller: Caller, _request: Request) -> Response {
        Response::Failed(Failure::refused(ErrorCode::Internal, "nothing here"))
    }

    async fn subscribe(&self, _caller: Caller, _request: SubscribeRequest) -> Result<Opened<NoFeed>, Failure> {
        Err(Failure::refused(ErrorCode::Internal, "nothing here"))
    }

    fn leader(&self) -> watch::Receiver<LeaderView> {
        watch::channel(LeaderView::default()).1
    }
}

/// An in-memory log with an optional damaged entry, a commit index, and a replaceable checkpoint.
struct Log {
    frames: Vec<Frame>,
    damaged: Option<u64>,
    committed: u64,
    given: AtomicU64,
    checkpoint: Mutex<Option<(Vec<u8>, Bytes)>>,
    newest: u64,
}

impl Log {
    fn new(frames: Vec<Frame>) -> Log {
        let committed = frames.len() as u64;
        Log { frames, damaged: None, committed, given: AtomicU64::new(0), checkpoint: Mutex::default(), newest: 3 }
    }
}

impl BulkSource for Log {
    fn local(&self) -> BulkIdentity {
        BulkIdentity { cluster: CLUSTER, node: 1, incarnation: incarnation(1) }
    }

    fn roster(&self) -> Roster {
        let address = "127.0.0.1:1".parse().unwrap();
        let members: BTreeMap<_, _> = (1..=3).map(|id| entry(id, address)).collect();
        Roster { members, newest: NodeId(self.newest) }
    }

    fn frames(&self, wanted: FrameRange, max_bytes: usize) -> Result<Vec<Frame>, Refusal> {
        let end = if wanted.only == FrameFilter::Committed { self.committed } else { self.frames.len() as u64 };
        if self.damaged == Some(wanted.first) {
            return Err(Refusal::Damaged { index: wanted.first });
        }
        if wanted.first > end {
            return Err(Refusal::NotYet { last: end });
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        for frame in &self.frames[wanted.first as usize - 1..wanted.last.min(end) as usize] {
            bytes += frame.encoded_len();
            if (bytes > max_bytes && !found.is_empty()) || self.damaged == Some(frame.header().index) {
                break;
            }
            found.push(frame.clone());
        }
        self.given.fetch_add(found.iter().map(|frame| frame.encoded_len() as u64).sum(), Ordering::SeqCst);
        Ok(found)
    }

    fn checkpoint(&self) -> Result<Box<dyn CheckpointReader>, Refusal> {
        let (meta, bytes) = self.checkpoint.lock().unwrap().clone().ok_or(Refusal::NoCheckpoint)?;
        Ok(Box::new(File(meta, bytes)))
    }
}

struct File(Vec<u8>, Bytes);

impl CheckpointReader for File {
    fn meta(&self) -> &[u8] {
        &self.0
    }

    fn size(&self) -> u64 {
        self.1.len() as u64
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let at = usize::try_from(at).unwrap();
        into.copy_from_slice(&self.1[at..at + into.len()]);
        Ok(())
    }
}

fn chained(count: u64, body_bytes: usize) -> Vec<Frame> {
    let mut chain = Chain::START;
    let make = |index| {
        let body = Body::from(bytes(index, body_bytes));
        let crc = body.crc();
        let spec = HeaderSpec { kind: Kind::Session, term: 3, index, base_offset: 0, count: 0, timestamp_ms: index };
        let frame = Frame::seal(spec, chain, body, crc);
        chain = frame.header().chain;
        frame
    };
    (1..=count).map(make).collect()
}

async fn serve(house: &House, log: Arc<Log>) -> Server {
    let config = ServerConfig::new("127.0.0.1:0".parse().unwrap());
    Server::start_with_bulk(config, house.node(1), NoService, log).await.unwrap()
}

fn config(address: SocketAddr, from: u64) -> BulkConfig {
    let local = BulkIdentity { cluster: CLUSTER, node: from, incarnation: incarnation(from) };
    let mut config = BulkConfig::new(address.to_string(), name(1), 1, local);
    // Generous timeouts: a busy machine must not look like a silent node.
    (config.dial_timeout, config.stall_timeout) = (PATIENCE, PATIENCE);
    config
}

async fn connect(house: &House, server: &Server) -> BulkClient {
    BulkClient::connect(config(server.local_address(), 2), &house.node(2)).await.unwrap()
}

fn all(first: u64, last: u64) -> FrameRange {
    FrameRange { first, last, only: FrameFilter::Committed }
}

/// Fetches frames. Returns them with the error that ended the stream, if any.
async fn fetch(client: &BulkClient, wanted: FrameRange, max_bytes: u64) -> (Vec<Frame>, Option<BulkError>) {
    let mut stream = client.frames(wanted, max_bytes).await.unwrap();
    let mut frames = Vec::new();
    loop {
        match timeout(PATIENCE, stream.next()).await.expect("the fetch stalls") {
            Some(Ok(frame)) => frames.push(frame),
            Some(Err(error)) => {
                assert!(stream.next().await.is_none(), "the stream continues after an error");
                return (frames, Some(error));
            }
            None => return (frames, None),
        }
    }
}

fn refusal(error: Option<BulkError>) -> Refusal {
    match error {
        Some(BulkError::Refused { refusal, .. }) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_arrive_in_order_and_an_interrupted_fetch_resumes_at_another_node() {
    let house = House::new();
    let frames = chained(300, 20_000);
    let log = Arc::new(Log::new(frames.clone()));
    let server = serve(&house, log).await;
    let client = connect(&house, &server).await;
    let (found, error) = fetch(&client, all(1, 300), u64::MAX).await;
    assert_eq!((found == frames, error), (true, None));
    let (found, error) = fetch(&client, all(7, 7), u64::MAX).await;
    assert_eq!((found.as_slice(), error), (&frames[6..7], None));
    let (found, error) = fetch(&client, all(10, 300), 50_000).await;
    assert_eq!((found.len(), error), (3, None), "the fetch ends with the frame that exceeds the limit");

    let mut stream = client.frames(all(1, 300), u64::MAX).await.unwrap();
    let mut got = Vec::new();
    for _ in 0..100 {
        got.push(stream.next().await.unwrap().unwrap());
    }
    server.close().await;
    let lost = loop {
        match stream.next().await.unwrap() {
            Ok(frame) => got.push(frame),
            Err(error) => break error,
        }
    };
    assert!(matches!(lost, BulkError::Unreachable { .. }), "{lost}");
    let server = serve(&house, Arc::new(Log::new(frames.clone()))).await;
    let client = connect(&house, &server).await;
    let (rest, error) = fetch(&client, all(got.len() as u64 + 1, 300), u64::MAX).await;
    assert_eq!(error, None);
    got.extend(rest);
    assert!(got == frames, "frames are missing or repeated");
}

/// [`graven_net::bulk::FrameStream::next`] is cancel-safe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_frame_is_cancel_safe() {
    let house = House::new();
    let frames = chained(200, 9_000);
    let server = serve(&house, Arc::new(Log::new(frames.clone()))).await;
    let client = connect(&house, &server).await;
    let mut stream = client.frames(all(1, 200), u64::MAX).await.unwrap();
    let mut got = Vec::new();
    let deadline = Instant::now() + PATIENCE;
    loop {
        // Most of these timeouts end before a frame has arrived.
        match timeout(Duration::from_micros(50), stream.next()).await {
            Ok(Some(frame)) => got.push(frame.unwrap()),
            Ok(None) => break,
            Err(_) => assert!(Instant::now() < deadline),
        }
    }
    assert!(got == frames);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_data_is_refused_with_its_reason() {
    let house = House::new();
    let mut log = Log::new(chained(20, 100));
    (log.damaged, log.committed) = (Some(5), 15);
    let server = serve(&house, Arc::new(log)).await;
    let client = connect(&house, &server).await;
    let (found, error) = fetch(&client, all(2, 20), u64::MAX).await;
    assert_eq!(
        (found.len(), refusal(error)),
        (3, Refusal::Damaged { index: 5 }),
        "the frames before the damage are served"
    );
    let (found, error) = fetch(&client, all(14, 20), u64::MAX).await;
    assert_eq!((found.len(), refusal(error)), (2, Refusal::NotYet { last: 15 }));
    let (found, error) = fetch(&client, FrameRange { only: FrameFilter::Durable, ..all(14, 20) }, u64::MAX).await;
    assert_eq!((found.len(), error), (7, None));
    for nonsense in [all(0, 3), all(4, 3)] {
        assert!(matches!(refusal(fetch(&client, nonsense, 1).await.1), Refusal::Malformed(_)));
    }
    let none = client.checkpoint(None).await.err();
    assert_eq!(refusal(none), Refusal::NoCheckpoint);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_of_this_cluster_may_fetch() {
    let house = House::new();
    let server = serve(&house, Arc::new(Log::new(chained(3, 10)))).await;
    let address = server.local_address();
    let unwelcome = async |config: BulkConfig, tls: &TlsIdentity| match BulkClient::connect(config, tls).await {
        Err(BulkError::Unwelcome { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    let client = house.files("c", &house.authority.issue_client("loader", Role::Admin).unwrap());
    let reason = unwelcome(config(address, 2), &TlsIdentity::load(client).unwrap()).await;
    assert!(reason.contains("client loader") && reason.contains("only nodes"), "{reason}");

    let other = Authority::create(0xbad).unwrap();
    let other = House::new().with_authority(other);
    let reason = unwelcome(config(address, 2), &other.node(2)).await;
    assert!(reason.contains("certificate"), "{reason}");

    let mut wrong = config(address, 2);
    wrong.local.cluster = 5;
    assert!(unwelcome(wrong, &house.node(2)).await.contains("cluster"));
    let mut wrong = config(address, 2);
    wrong.local.incarnation = 5;
    assert!(unwelcome(wrong, &house.node(2)).await.contains("incarnation"));
    assert!(unwelcome(config(address, 3), &house.node(2)).await.contains("hello says node 3"));
    let mut wrong = config(address, 2);
    wrong.node = 3;
    assert!(unwelcome(wrong, &house.node(2)).await.contains("not node 3"));
    let mut wrong = config(address, 2);
    wrong.name = name(2);
    assert!(unwelcome(wrong, &house.node(2)).await.contains("another one was expected"));
    // A node that joined after the end of the log may fetch.
    let newer = BulkClient::connect(config(address, 4), &house.node(4)).await.unwrap();
    assert_eq!(fetch(&newer, all(1, 3), u64::MAX).await.0.len(), 3);
}

/// A node's certificate does not give access to the client protocol.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_certificate_does_not_authenticate_a_client() {
    let house = House::new();
    let server = serve(&house, Arc::new(Log::new(chained(3, 10)))).await;
    let connection = raw(&house.node(2), server.local_address(), ALPN_CLIENT).await.1;
    let reason = timeout(PATIENCE, connection.closed()).await.unwrap().to_string();
    assert!(reason.contains("no client of this cluster"), "{reason}");
}

async fn raw(tls: &TlsIdentity, to: SocketAddr, alpn: &[u8]) -> (quinn::Endpoint, quinn::Connection) {
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let quic = quinn::ClientConfig::new(tls.current().quic_client(alpn).unwrap());
    let connection = endpoint.connect_with(quic, to, &server_name(&name(1))).unwrap().await.unwrap();
    (endpoint, connection)
}

/// The listener has two configurations, one of them for loopback. Both must use the renewed
/// certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_certificate_is_used_for_new_connections() {
    let house = House::new();
    let tls = house.node(1);
    let listen = ServerConfig::new("127.0.0.1:0".parse().unwrap());
    let server = Server::start(listen, tls.clone(), NoService).await.unwrap();
    let client = TlsIdentity::load(house.files("c", &house.authority.issue_client("c", Role::Admin).unwrap())).unwrap();
    let shown = async || {
        let (_endpoint, connection) = raw(&client, server.local_address(), ALPN_CLIENT).await;
        let identity = connection.peer_identity().unwrap();
        identity.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>().unwrap()
    };
    let before = shown().await;
    assert_eq!(shown().await, before);
    house.node_files(1);
    assert_eq!(tls.reload_if_changed().unwrap(), Reload::Replaced);
    let renewed = async { while shown().await == before {} };
    timeout(PATIENCE, renewed).await.expect("the old certificate is still in use");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_hello_ends_only_its_own_connection() {
    let house = House::new();
    let server = serve(&house, Arc::new(Log::new(chained(3, 10)))).await;
    let mut huge = b"GRVBULK\0\x01\0\x01\0".to_vec();
    huge.extend_from_slice(&u32::MAX.to_le_bytes());
    let mut newer = b"GRVBULK\0\x07\0\x09\0".to_vec();
    newer.extend_from_slice(&[0; 4]);
    for (hello, word) in [(bytes(1, 400).to_vec(), "begin"), (huge, "limit"), (newer, "versions")] {
        let (_endpoint, connection) = raw(&house.node(2), server.local_address(), ALPN_BULK).await;
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        // The node may refuse it before all of it is sent.
        let _ = send.write_all(&hello).await;
        let _ = send.finish();
        let reply = timeout(PATIENCE, receive.read_to_end(4096)).await.unwrap().unwrap_or_default();
        let closed = timeout(PATIENCE, connection.closed()).await.unwrap().to_string();
        assert!(closed.contains(word), "{word}: {closed} {reply:?}");
    }
    // A malformed request is refused on its own stream, and the connection stays open.
    let client = connect(&house, &server).await;
    let (_endpoint, connection) = raw(&house.node(2), server.local_address(), ALPN_BULK).await;
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&hello_bytes()).await.unwrap();
    send.finish().unwrap();
    receive.read_to_end(4096).await.unwrap();
    let mut long = u32::MAX.to_le_bytes().to_vec();
    long.extend_from_slice(&[7; 100]);
    let mut unknown = 2_u32.to_le_bytes().to_vec();
    unknown.extend_from_slice(&[250, 9]);
    for request in [long, unknown, vec![1, 0]] {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&request).await.unwrap();
        send.finish().unwrap();
        let answer = timeout(PATIENCE, receive.read_to_end(4096)).await.unwrap().unwrap();
        assert_eq!(answer[0], 3, "a refusal: {answer:?}");
    }
    assert_eq!(fetch(&client, all(1, 3), u64::MAX).await.0.len(), 3, "other connections are affected");
}

/// Variants of `bytes` with extreme values of a byte, a length or a number in every position.
#[cfg(feature = "fuzzing")]
fn changed(bytes: &[u8]) -> Vec<Vec<u8>> {
    let worst = [&[0xFF][..], &[0], &[0xFF; 8], &[0, 0, 0, 0, 0, 0, 0, 128], &[253, 0xFF, 0xFF, 0xFF]];
    let put = |at: usize, by: &[u8]| {
        let mut changed = bytes.to_vec();
        changed.iter_mut().skip(at).zip(by).for_each(|(to, by)| *to = *by);
        changed
    };
    let all = (0..bytes.len()).flat_map(|at| worst.map(|by| put(at, by)));
    all.filter(|changed| changed != bytes).collect()
}

#[cfg(feature = "fuzzing")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_malformed_request_gets_a_complete_answer() {
    let house = House::new();
    let log = Log::new(chained(3, 10));
    *log.checkpoint.lock().unwrap() = Some((b"meta".to_vec(), bytes(1, 1000)));
    let server = serve(&house, Arc::new(log)).await;
    let (_endpoint, connection) = raw(&house.node(2), server.local_address(), ALPN_BULK).await;
    let ask = async |request: &[u8]| {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        // The node may refuse it before all of it is sent.
        let _ = send.write_all(request).await;
        let _ = send.finish();
        timeout(PATIENCE, receive.read_to_end(1 << 20)).await.unwrap().unwrap()
    };
    ask(&hello_bytes()).await;
    let mut refused = 0;
    for request in graven_net::fuzzing::seeds("bulk_request").into_iter().filter(|seed| seed[0] == 1) {
        for request in changed(&request[1..]) {
            let answer = ask(&request).await;
            let (mut rest, mut last) = (&answer[..], 0);
            while let Some(([tag, len @ ..], behind)) = rest.split_first_chunk::<5>() {
                (rest, last) = (&behind[u32::from_le_bytes(*len) as usize..], *tag);
            }
            assert!(rest.is_empty() && [2, 3].contains(&last), "{request:?}: {answer:?}");
            refused += usize::from(last == 3);
        }
    }
    assert!(refused > 100, "{refused}");
}

/// The hello of node 2 to node 1, encoded by hand.
fn hello_bytes() -> Vec<u8> {
    let body = graven_net::wire::encode::<2048>(&(CLUSTER, 2_u64, 1_u64, incarnation(2))).unwrap();
    let mut hello = b"GRVBULK\0\x01\0\x01\0".to_vec();
    hello.extend_from_slice(&u32::try_from(body.len()).unwrap().to_le_bytes());
    hello.extend_from_slice(&body);
    hello
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_beyond_the_limit_are_refused_as_busy() {
    let house = House::new();
    let server = serve(&house, Arc::new(Log::new(chained(200, 100_000)))).await;
    let client = connect(&house, &server).await;
    let mut held = Vec::new();
    for _ in 0..STREAMS_MAX {
        let mut stream = client.frames(all(1, 200), u64::MAX).await.unwrap();
        assert!(stream.next().await.unwrap().is_ok());
        held.push(stream);
    }
    assert_eq!(refusal(fetch(&client, all(1, 1), 1).await.1), Refusal::Busy);
    drop(held);
    let deadline = Instant::now() + PATIENCE;
    while fetch(&client, all(1, 1), 1).await.1.is_some() {
        assert!(Instant::now() < deadline, "the slots are not freed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_is_resumed_only_if_it_is_unchanged() {
    let house = House::new();
    let log = Arc::new(Log::new(chained(1, 10)));
    let old = bytes(1, 3 * BATCH_BYTES + 17);
    *log.checkpoint.lock().unwrap() = Some((b"old".to_vec(), old.clone()));
    let server = serve(&house, log.clone()).await;
    let client = connect(&house, &server).await;
    let mut stream = client.checkpoint(None).await.unwrap();
    assert_eq!((stream.meta(), stream.size(), stream.at()), (&b"old"[..], old.len() as u64, 0));
    let mut got = stream.next().await.unwrap().unwrap().to_vec();
    drop(stream);
    let mut stream = client.checkpoint(Some((b"old", got.len() as u64))).await.unwrap();
    assert_eq!(stream.at(), got.len() as u64);
    while let Some(piece) = stream.next().await {
        got.extend_from_slice(&piece.unwrap());
    }
    assert!(got == old);
    *log.checkpoint.lock().unwrap() = Some((b"new".to_vec(), bytes(2, 1000)));
    let mut stream = client.checkpoint(Some((b"old", 500))).await.unwrap();
    assert_eq!((stream.meta(), stream.at()), (&b"new"[..], 0), "another checkpoint begins at 0");
    assert_eq!(stream.next().await.unwrap().unwrap(), bytes(2, 1000));
    assert!(stream.next().await.is_none());
}

/// A fake node that answers the hello, and passes each connection to `then`. On a busy machine a
/// client may take it for far away and dial it twice.
async fn fake_node<F>(
    house: &House,
    then: impl Fn(quinn::Connection) -> F + Send + 'static,
) -> (quinn::Endpoint, SocketAddr)
where
    F: Future<Output = ()> + Send + 'static,
{
    let quic = quinn::ServerConfig::with_crypto(house.node(1).current().quic_server(ALPN_BULK).unwrap());
    let endpoint = quinn::Endpoint::server(quic, "127.0.0.1:0".parse().unwrap()).unwrap();
    let address = endpoint.local_addr().unwrap();
    let accepting = endpoint.clone();
    tokio::spawn(async move {
        while let Some(incoming) = accepting.accept().await {
            let connection = incoming.await.unwrap();
            let (mut send, mut receive) = connection.accept_bi().await.unwrap();
            receive.read_to_end(4096).await.unwrap();
            // The fields of a welcome: version, node, incarnation.
            let body = graven_net::wire::encode::<64>(&(0_u32, 1_u16, 1_u64, incarnation(1))).unwrap();
            send.write_all(&u32::try_from(body.len()).unwrap().to_le_bytes()).await.unwrap();
            send.write_all(&body).await.unwrap();
            send.finish().unwrap();
            tokio::spawn(then(connection));
        }
    });
    (endpoint, address)
}

/// A fake node that answers the first request with `answer` and then sends nothing.
async fn node_that_answers(house: &House, answer: Vec<u8>) -> (quinn::Endpoint, SocketAddr) {
    let invalid = move |connection: quinn::Connection| {
        let answer = answer.clone();
        async move {
            let Ok((mut send, mut receive)) = connection.accept_bi().await else { return };
            receive.read_to_end(1 << 20).await.unwrap();
            // The client stops the stream at the first invalid byte.
            let _ = send.write_all(&answer).await;
            connection.closed().await;
        }
    };
    fake_node(house, invalid).await
}

fn block(frame: &Frame) -> Vec<u8> {
    let mut bytes = vec![1];
    bytes.extend_from_slice(&u32::try_from(frame.encoded_len()).unwrap().to_le_bytes());
    bytes.extend_from_slice(frame.head());
    frame.body().chunks().iter().for_each(|chunk| bytes.extend_from_slice(chunk));
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_frames_are_not_returned() {
    let house = House::new();
    let frames = chained(3, 500);
    let good = block(&frames[0]);
    let flipped = |at: usize| {
        let mut bytes = block(&frames[1]);
        bytes[at] ^= 1;
        bytes
    };
    let unchained = {
        let body = Body::from(bytes(9, 500));
        let crc = body.crc();
        let spec = HeaderSpec { kind: Kind::Session, term: 3, index: 2, base_offset: 0, count: 0, timestamp_ms: 2 };
        block(&Frame::seal(spec, Chain(77), body, crc))
    };
    let padded = {
        let mut bytes = block(&frames[1]);
        bytes.push(0);
        let len = u32::try_from(frames[1].encoded_len() + 1).unwrap();
        bytes[1..5].copy_from_slice(&len.to_le_bytes());
        bytes
    };
    let answers_to_send: Vec<(&str, Vec<u8>)> = vec![
        ("a changed body", flipped(5 + HEADER_BYTES + 100)),
        ("a changed header", flipped(5 + 30)),
        ("another index", block(&frames[2])),
        ("another chain", unchained),
        ("a longer block than its frame", padded),
        ("a length of four gigabytes", vec![1, 255, 255, 255, 255]),
        ("an unknown block", vec![77, 0, 0, 0, 0]),
        ("a checkpoint's bytes", vec![5, 1, 0, 0, 0, 9]),
        ("a malformed refusal", vec![3, 2, 0, 0, 0, 255, 255]),
    ];
    for (what, invalid) in answers_to_send {
        let (_endpoint, address) = node_that_answers(&house, [good.clone(), invalid].concat()).await;
        let client = BulkClient::connect(config(address, 2), &house.node(2)).await.unwrap();
        let (found, error) = fetch(&client, all(1, 3), u64::MAX).await;
        assert!(found == frames[..1], "{what}: the valid frame before it is missing");
        assert!(matches!(error, Some(BulkError::Malformed { .. })), "{what}: {error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_from_a_silent_node_times_out() {
    let house = House::new();
    let frames = chained(2, 500);
    let half = [block(&frames[0]), block(&frames[1])[..200].to_vec()].concat();
    let (_endpoint, address) = node_that_answers(&house, half).await;
    let mut config = config(address, 2);
    config.stall_timeout = Duration::from_secs(2);
    let client = BulkClient::connect(config, &house.node(2)).await.unwrap();
    let (found, error) = fetch(&client, all(1, 3), u64::MAX).await;
    assert_eq!(found.len(), 1);
    assert!(
        matches!(&error, Some(BulkError::Unreachable { reason, .. }) if reason.contains("nothing for")),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_window_of_a_long_path_fits_its_bandwidth_delay_product() {
    let house = House::new();
    let log = Arc::new(Log::new(chained(200, 50_000)));
    let server = serve(&house, log.clone()).await;
    let path = Path::to(server.local_address());
    let client = BulkClient::connect(config(path.address, 2), &house.node(2)).await.unwrap();
    let mut stream = client.frames(all(1, 200), u64::MAX).await.unwrap();
    assert!(stream.next().await.unwrap().is_ok());
    // A nearby node would send half a megabyte, and the data buffered on both sides.
    until("the node sends a larger window ahead", || log.given.load(Ordering::SeqCst) > 3_500_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_respects_its_rate_limit() {
    let house = House::new();
    let server = serve(&house, Arc::new(Log::new(chained(80, 50_000)))).await;
    let mut config = config(server.local_address(), 2);
    config.bytes_per_second = 4_000_000;
    let client = BulkClient::connect(config, &house.node(2)).await.unwrap();
    let started = Instant::now();
    for _ in 0..3 {
        let (found, error) = fetch(&client, all(1, 80), u64::MAX).await;
        assert_eq!((found.len(), error), (80, None));
    }
    // Each fetch takes a second at this rate. But its last reads do not wait, and on a busy machine
    // they can hold most of its bytes.
    let least = Duration::from_millis(700);
    assert!(started.elapsed() >= least, "{:?}", started.elapsed());
}

/// A listener without a [`BulkSource`] does not offer the bulk protocol.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_source_does_not_offer_the_protocol() {
    let house = House::new();
    let config_of = ServerConfig::new("127.0.0.1:0".parse().unwrap());
    let server = Server::start(config_of, house.node(1), NoService).await.unwrap();
    let error = BulkClient::connect(config(server.local_address(), 2), &house.node(2)).await.err();
    assert!(matches!(error, Some(BulkError::Unreachable { .. })), "{error:?}");
}

#[cfg(feature = "all-tests")]
mod slow {
    use graven_net::bulk::SnapshotWanted;

    use super::*;

    /// A block of an answer, encoded by hand.
    fn block_of(tag: u8, bytes: &[u8]) -> Vec<u8> {
        [&[tag][..], &u32::try_from(bytes.len()).unwrap().to_le_bytes(), bytes].concat()
    }

    /// A valid answer to each kind of request.
    fn answers(frames: &[Frame]) -> [(&'static str, Vec<u8>); 4] {
        // The fields of both heads: metadata, size or number of chunks, position.
        let head = graven_net::wire::encode::<64>(&(b"what it is".to_vec(), 1_u64, 0_u64)).unwrap();
        let end = block_of(2, b"");
        [
            ("frames", [block(&frames[0]), block(&frames[1]), end.clone()].concat()),
            ("checkpoint", [block_of(4, &head), block_of(5, b"c"), end.clone()].concat()),
            ("snapshots", [block_of(6, b"one"), block_of(6, b"two"), end.clone()].concat()),
            ("snapshot", [block_of(7, &head), block_of(8, b"chunk"), end].concat()),
        ]
    }

    /// Sends a request of the kind `what`. Returns whether the answer was valid. Frames before an
    /// error must be unchanged.
    async fn ask_for(what: &str, client: &BulkClient, frames: &[Frame]) -> bool {
        match what {
            "frames" => {
                let (found, error) = fetch(client, all(1, 2), u64::MAX).await;
                assert!(found == frames[..found.len()], "a changed frame was accepted");
                error.is_none()
            }
            "checkpoint" => {
                let Ok(mut stream) = client.checkpoint(None).await else { return false };
                while let Some(Ok(_)) = stream.next().await {}
                assert!(stream.at() <= stream.size());
                stream.at() == stream.size()
            }
            "snapshots" => client.snapshots().await.is_ok(),
            _ => {
                let Ok(mut stream) = client.snapshot(SnapshotWanted::Id(1), None, 1).await else { return false };
                while let Some(Ok(_)) = stream.next().await {}
                assert!(stream.at() <= stream.chunks());
                stream.at() > 0
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stalled_reader_holds_at_most_its_windows() {
        let house = House::new();
        let frames = chained(400, 100_000);
        let log = Arc::new(Log::new(frames.clone()));
        let server = serve(&house, log.clone()).await;
        let client = connect(&house, &server).await;
        let mut stream = client.frames(all(1, 400), u64::MAX).await.unwrap();
        assert!(stream.next().await.unwrap().is_ok());
        let mut seen = 0;
        // Waits until the node stops reading from the log.
        while log.given.load(Ordering::SeqCst) != seen {
            seen = log.given.load(Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        // The bound is the windows of the receiver and the sender, and two batches on each side.
        let bound = (512 << 10) + (2 << 20) + 4 * BATCH_BYTES as u64;
        assert!(seen < bound, "{seen} bytes were read from the log for a stalled reader; the bound is {bound}");
        let mut got = 1;
        while let Some(frame) = stream.next().await {
            got += 1;
            assert_eq!(frame.unwrap(), frames[got - 1]);
        }
        assert_eq!(got, 400);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_malformed_answer_ends_only_its_own_fetch() {
        let house = House::new();
        let frames = chained(2, 20);
        for (what, answer) in answers(&frames) {
            let answers_to_send = [vec![answer.clone()], changed(&answer), vec![answer]].concat();
            let count = answers_to_send.len();
            let invalid = move |connection: quinn::Connection| {
                let answers_to_send = answers_to_send.clone();
                async move {
                    for invalid in answers_to_send {
                        let Ok((mut send, mut receive)) = connection.accept_bi().await else { return };
                        let _ = receive.read_to_end(1 << 20).await;
                        let _ = send.write_all(&invalid).await;
                        let _ = send.finish();
                    }
                    connection.closed().await;
                }
            };
            let (_endpoint, address) = fake_node(&house, invalid).await;
            let client = BulkClient::connect(config(address, 2), &house.node(2)).await.unwrap();
            let mut good = Vec::new();
            for _ in 0..count {
                good.push(timeout(PATIENCE, ask_for(what, &client, &frames)).await.expect("the request stalls"));
            }
            assert!(good[0] && good[count - 1], "{what}: a valid answer was refused");
            assert!(good.contains(&false), "{what}: no invalid answer was refused");
        }
    }
}
