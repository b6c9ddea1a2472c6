//! Clients of the key-value service, each on a thread, which ask random nodes.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::history::{Call, CallResult};
use crate::rng::Rng;

pub(super) const KEYS: u64 = 6;
/// Values are this long, so that the log is trimmed within seconds.
const VALUE_BYTES: usize = 2000;
/// Longer than any timeout of a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

/// The state that the clients share with the faults.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The service's ports at the nodes that clients ask.
    pub(super) ports: Mutex<Vec<u16>>,
    pub(super) must_stop: AtomicBool,
    pub(super) puts: AtomicU64,
    clock: AtomicU64,
}

impl Clients {
    /// A logical time, which no other call returns.
    pub(super) fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Runs one client until `must_stop` is set.
    pub(super) fn run(&self, mut rng: Rng) -> Vec<Call> {
        let mut calls = Vec::new();
        while !self.must_stop.load(Ordering::Relaxed) {
            let ports = self.ports.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let Ok(mut connection) = Connection::open(ports[rng.below(ports.len() as u64) as usize]) else {
                std::thread::sleep(PAUSE_AFTER_FAILURE);
                continue;
            };

            for _ in 0..20 {
                let key = rng.below(KEYS);
                let call =
                    if rng.chance(600) { self.put(&mut connection, key) } else { self.get(&mut connection, key) };
                calls.extend(call);
                if call.is_none_or(|call| matches!(call.result, CallResult::UnknownPut { .. })) {
                    std::thread::sleep(PAUSE_AFTER_FAILURE);
                    break;
                }
            }
        }
        calls
    }

    fn put(&self, connection: &mut Connection, key: u64) -> Option<Call> {
        let called = self.now();
        let value = called;
        let answer = connection.ask(&format!("put {key} {value:0VALUE_BYTES$}")).unwrap_or_default();
        let answered = self.now();

        let result = match answer.strip_prefix("ok ").and_then(|version| version.parse().ok()) {
            Some(version) => {
                self.puts.fetch_add(1, Ordering::Relaxed);
                CallResult::Put { value, version }
            }
            None if answer.starts_with("refused") => return None,
            None => CallResult::UnknownPut { value },
        };
        Some(Call { key, called, answered, result })
    }

    pub(super) fn get(&self, connection: &mut Connection, key: u64) -> Option<Call> {
        let called = self.now();
        let answer = connection.ask(&format!("get {key}")).ok()?;
        let answered = self.now();

        // A garbled number becomes one that the check refuses.
        let mut numbers = answer.strip_prefix("ok ")?.split(' ').map(|word| word.parse().unwrap_or(u64::MAX));
        let version = numbers.next()?;
        let value = numbers.next().unwrap_or(u64::MAX);
        Some(Call { key, called, answered, result: CallResult::Get { value, version } })
    }
}

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn open(port: u16) -> io::Result<Connection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    pub(super) fn ask(&mut self, request: &str) -> io::Result<String> {
        self.0.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        line.strip_suffix('\n').map(str::to_owned).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}
