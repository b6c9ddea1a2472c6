//! A connection to a broker, and the requests that prepare a run.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, BufMut as _};

use crate::{Result, consume};

/// The key and the version of a request.
pub(crate) type Api = (i16, i16);
pub(crate) const PRODUCE: Api = (0, 7);
pub(crate) const FETCH: Api = (1, 11);
const METADATA: Api = (3, 4);
const CREATE_TOPICS: Api = (19, 4);
const INIT_PRODUCER_ID: Api = (22, 1);
/// The longest wait for a broker.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Connection {
    socket: TcpStream,
    request: Vec<u8>,
    /// Only grows, so that it is not filled with zeros for each response.
    response: Vec<u8>,
}

impl Connection {
    pub(crate) fn open(address: &str) -> Result<Connection> {
        let socket = TcpStream::connect(address).map_err(|cause| format!("{address}: {cause}"))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        socket.set_write_timeout(Some(PATIENCE))?;
        Ok(Connection { socket, request: Vec::new(), response: Vec::new() })
    }

    /// A second handle, for a thread that reads the responses.
    pub(crate) fn try_clone(&self) -> Result<Connection> {
        Ok(Connection { socket: self.socket.try_clone()?, request: Vec::new(), response: Vec::new() })
    }

    /// Begins a request. Returns the buffer for its body.
    pub(crate) fn begin(&mut self, (key, version): Api) -> &mut Vec<u8> {
        self.request.clear();
        self.request.put_i32(0);
        self.request.put_i16(key);
        self.request.put_i16(version);
        self.request.put_i32(0); // Responses come in order, so the correlation id is not needed.
        put_string(&mut self.request, "pipeline");
        &mut self.request
    }

    pub(crate) fn send(&mut self) -> Result<()> {
        let len = self.request.len() as u32 - 4;
        self.request[..4].copy_from_slice(&len.to_be_bytes());
        Ok(self.socket.write_all(&self.request)?)
    }

    /// The body of the next response.
    pub(crate) fn receive(&mut self) -> Result<&[u8]> {
        let mut len = [0; 4];
        self.socket.read_exact(&mut len)?;
        let len = u32::from_be_bytes(len) as usize;
        if self.response.len() < len {
            self.response.resize(len, 0);
        }
        self.socket.read_exact(&mut self.response[..len])?;
        Ok(&self.response[4..len])
    }

    pub(crate) fn call(&mut self) -> Result<&[u8]> {
        self.send()?;
        self.receive()
    }

    pub(crate) fn producer_id(&mut self) -> Result<i64> {
        retry(|| {
            let out = self.begin(INIT_PRODUCER_ID);
            out.put_i16(-1); // No transaction.
            out.put_i32(60_000);
            let mut from = &self.call()?[4..];
            check(from.get_i16(), "InitProducerId").map(|()| from.get_i64())
        })
    }
}

#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    /// The partitions by the address of their leader.
    pub(crate) leaders: BTreeMap<String, Vec<i32>>,
}

impl Topic {
    /// Creates a topic, and waits until all of its partitions are served.
    pub(crate) fn create(broker: &str, partitions: usize) -> Result<Topic> {
        let name = format!("pipeline-{}", now_ms());
        let mut connection = Connection::open(broker)?;

        let out = connection.begin(CREATE_TOPICS);
        out.put_i32(1);
        put_string(out, &name);
        out.put_i32(partitions as i32);
        out.put_i16(3); // Replicas.
        out.put_bytes(0, 4 + 4); // No assignments and no settings.
        out.put_i32(PATIENCE.as_millis() as i32);
        out.put_u8(0); // Not only a validation.

        let mut from = &connection.call()?[4 + 4..];
        take_string(&mut from);
        check(from.get_i16(), "CreateTopics")?;

        retry(|| {
            let leaders = leaders(&mut connection, &name)?;
            for (address, partitions) in &leaders {
                let mut next = Vec::from_iter(partitions.iter().map(|partition| (*partition, 0)));
                consume::fetch(&mut Connection::open(address)?, &name, &mut next, &mut |_, _| {})?;
            }
            Ok(Topic { name: name.clone(), leaders })
        })
    }
}

fn leaders(connection: &mut Connection, topic: &str) -> Result<BTreeMap<String, Vec<i32>>> {
    let out = connection.begin(METADATA);
    out.put_i32(1);
    put_string(out, topic);
    out.put_u8(0); // Creates no topic.

    let mut from = &connection.call()?[4..];
    let mut brokers = BTreeMap::new();
    for _ in 0..from.get_i32() {
        let id = from.get_i32();
        let host = take_string(&mut from);
        let port = from.get_i32();
        let _rack = take_string(&mut from);
        brokers.insert(id, format!("{host}:{port}"));
    }

    let _cluster = take_string(&mut from);
    let _controller = from.get_i32();
    let _topics = from.get_i32();
    check(from.get_i16(), "Metadata")?;
    let _name = take_string(&mut from);
    let _is_internal = from.get_u8();

    let mut leaders = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..from.get_i32() {
        let _error = from.get_i16();
        let partition = from.get_i32();
        let leader = from.get_i32();
        leaders.entry(brokers.get(&leader).ok_or("a partition has no leader")?.clone()).or_default().push(partition);
        // Skips the replicas, and those in sync.
        for _ in 0..2 {
            let nodes = from.get_i32() as usize;
            from.advance(4 * nodes);
        }
    }
    Ok(leaders)
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < PATIENCE => std::thread::sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}

pub(crate) fn check(code: i16, request: &str) -> Result<()> {
    if code == 0 { Ok(()) } else { Err(format!("{request} failed with Kafka's error {code}").into()) }
}

pub(crate) fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

/// Reads a string. Null counts as empty.
pub(crate) fn take_string(from: &mut &[u8]) -> String {
    let len = from.get_i16().max(0) as usize;
    String::from_utf8_lossy(&from.copy_to_bytes(len)).into_owned()
}

pub(crate) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}
