//! Three nodes of NATS with one JetStream stream, and a minimal client, which publishes and waits
//! for the acknowledgement.
//!
//! The protocol is lines of text:
//! <https://docs.nats.io/reference/reference-protocols/nats-protocol>.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, BufStream};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Figures, First, Load, Result, cpu_seconds, work};

const NODES: usize = 3;
const STREAM: &str =
    r#"{"name":"LOG","subjects":["log"],"storage":"file","retention":"limits","num_replicas":3,"max_consumers":-1}"#;
const CONSUMER: &str = r#"{"stream_name":"LOG","config":{"durable_name":"W","ack_policy":"explicit"}}"#;
/// The servers first have to find each other.
const START_WITHIN: Duration = Duration::from_secs(30);
/// As long as that of `graven bench append`.
const WARM_UP: Duration = Duration::from_secs(1);

/// Measures a new cluster.
pub(super) fn measure(kind: Load, first: First, seconds: u64) -> Result<Figures> {
    let cluster = Cluster::start()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(load(&cluster, kind, first, Duration::from_secs(seconds)))
}

struct Cluster {
    servers: Vec<Child>,
    ports: Vec<u16>,
    connector: TlsConnector,
    _dir: TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl Cluster {
    /// Starts the servers in the working directory, because `/tmp` may be in memory.
    fn start() -> Result<Cluster> {
        let dir = TempDir::with_prefix_in("beside-nats-", ".")?;
        let connector = certify(dir.path())?;
        let sockets: Vec<TcpListener> =
            (0..2 * NODES).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<_>>()?;
        let ports: Vec<u16> =
            sockets.iter().map(|socket| Ok(socket.local_addr()?.port())).collect::<std::io::Result<_>>()?;
        drop(sockets);
        let (clients, routes) = ports.split_at(NODES);
        let mut cluster = Cluster { servers: Vec::new(), ports: clients.to_vec(), connector, _dir: dir };
        let dir = cluster._dir.path().canonicalize()?;
        let dir = dir.display();
        let others: Vec<String> = routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
        let tls = format!(
            "tls {{ cert_file: '{dir}/cert.pem', key_file: '{dir}/key.pem', ca_file: '{dir}/ca.pem', verify: true }}"
        );
        for (node, (client, route)) in clients.iter().zip(routes).enumerate() {
            let config = format!(
                "server_name: n{node}\nlisten: 127.0.0.1:{client}\n{tls}\n\
                 jetstream {{ store_dir: '{dir}/n{node}', sync_interval: always }}\n\
                 cluster {{ name: c, listen: 127.0.0.1:{route}, routes: [{}]\n{tls} }}\n",
                others.join(", ")
            );
            let file = format!("{dir}/n{node}.conf");
            fs::write(&file, config)?;
            let log = fs::File::create(format!("{dir}/n{node}.log"))?;
            let mut server = Command::new("nats-server");
            let server = server.args(["-c", &file]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
            cluster.servers.push(server.map_err(|error| format!("nats-server: {error}"))?);
        }
        Ok(cluster)
    }
}

/// Creates a certificate authority, and one certificate for servers and clients.
fn certify(dir: &Path) -> Result<TlsConnector> {
    let ca_key = KeyPair::generate()?;
    let key = KeyPair::generate()?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = ca.self_signed(&ca_key)?;
    let params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    let certificate = params.signed_by(&key, &Issuer::new(ca, ca_key))?;
    for (name, text) in [("ca.pem", authority.pem()), ("cert.pem", certificate.pem()), ("key.pem", key.serialize_pem())]
    {
        fs::write(dir.join(name), text)?;
    }
    let der: CertificateDer<'static> = certificate.der().clone();
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone())?;
    let key = PrivateKeyDer::try_from(key.serialize_der())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = config.with_root_certificates(roots).with_client_auth_cert(vec![der], key)?;
    // The callers stand for separate programs, which could not resume each other's sessions.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

/// A connection with at most one request in flight, and the subject of its replies.
struct Caller(BufStream<TlsStream<TcpStream>>, String);

impl Caller {
    async fn connect(connector: &TlsConnector, port: u16) -> Result<Caller> {
        let mut plain = TcpStream::connect(("127.0.0.1", port)).await?;
        plain.set_nodelay(true)?;
        // The server sends only an INFO line before the TLS handshake.
        BufReader::new(&mut plain).read_line(&mut String::new()).await?;
        let stream = connector.connect(ServerName::try_from("localhost")?, plain).await?;
        let mut caller = Caller(BufStream::new(stream), format!("answer.{:x}", rand::random::<u64>()));
        let begin = format!("CONNECT {{\"verbose\":false,\"tls_required\":true}}\r\nSUB {} 1\r\n", caller.1);
        caller.0.write_all(begin.as_bytes()).await?;
        Ok(caller)
    }

    /// Publishes a message, and waits for the reply in JSON.
    async fn ask(&mut self, subject: &str, payload: &[u8]) -> Result<Value> {
        Ok(serde_json::from_slice(&self.exchange(subject, payload).await?.1)?)
    }

    async fn append(&mut self, record: &[u8]) -> Result<()> {
        let answer = self.ask("log", record).await?;
        answer["seq"].as_u64().map(drop).ok_or_else(|| answer.to_string().into())
    }

    /// Publishes a message. Returns the reply, and the subject for replying to that.
    async fn exchange(&mut self, subject: &str, payload: &[u8]) -> Result<(String, Vec<u8>)> {
        self.0.write_all(format!("PUB {subject} {} {}\r\n", self.1, payload.len()).as_bytes()).await?;
        self.0.write_all(payload).await?;
        self.0.write_all(b"\r\n").await?;
        self.0.flush().await?;
        let mut line = String::new();
        loop {
            line.clear();
            if self.0.read_line(&mut line).await? == 0 {
                return Err("the server closed the connection".into());
            }
            match line.split_whitespace().next() {
                Some("PING") => {
                    self.0.write_all(b"PONG\r\n").await?;
                    self.0.flush().await?;
                }
                Some("MSG") => {
                    let len: usize = line.split_whitespace().next_back().ok_or("no length")?.parse()?;
                    let mut answer = vec![0; len + 2];
                    self.0.read_exact(&mut answer).await?;
                    answer.truncate(len);
                    return Ok((line.split_whitespace().nth(3).unwrap_or_default().to_owned(), answer));
                }
                Some("-ERR") => return Err(line.into()),
                _ => {}
            }
        }
    }
}

/// Creates a stream or a consumer, and returns the node that leads it.
async fn create(cluster: &Cluster, subject: &str, config: &str) -> Result<usize> {
    let begun = Instant::now();
    loop {
        let asked = async {
            let mut caller = Caller::connect(&cluster.connector, cluster.ports[0]).await?;
            let answer = tokio::time::timeout(Duration::from_secs(2), caller.ask(subject, config.as_bytes()));
            let answer = answer.await??;
            let leader = answer["cluster"]["leader"].as_str().ok_or_else(|| answer.to_string())?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(leader.trim_start_matches('n').parse()?)
        };
        match asked.await {
            Err(_) if begun.elapsed() < START_WITHIN => tokio::time::sleep(Duration::from_millis(200)).await,
            answered => return answered,
        }
    }
}

async fn load(cluster: &Cluster, kind: Load, first: First, time: Duration) -> Result<Figures> {
    let is_work = matches!(kind, Load::Work);
    let stream = if is_work { STREAM.replace("limits", "workqueue") } else { STREAM.to_owned() };
    let leader = create(cluster, "$JS.API.STREAM.CREATE.LOG", &stream).await?;
    if is_work {
        create(cluster, "$JS.API.CONSUMER.DURABLE.CREATE.LOG.W", CONSUMER).await?;
    }

    let dialled = if first == First::Leader { leader } else { (leader + 1) % NODES };
    let pids: Vec<u32> = cluster.servers.iter().map(Child::id).collect();
    let cpu_before = cpu_seconds(&pids)?;
    let begun = Instant::now();

    let tasks = (0..kind.callers()).map(|_| {
        let connector = cluster.connector.clone();
        let port = cluster.ports[dialled];
        tokio::spawn(async move {
            // A busy server closes connections whose handshake takes too long; real clients retry.
            let mut caller = loop {
                match Caller::connect(&connector, port).await {
                    Err(_) if begun.elapsed() < time => {}
                    connected => break connected?,
                }
            };

            let payload: [u8; 256] = std::array::from_fn(|_| rand::random());
            let mut times = Vec::new();
            let mut asked = begun;
            while begun.elapsed() < time {
                if is_work {
                    caller.append(&work::record(begun)).await?;
                    let (ack, record) = caller.exchange("$JS.API.CONSUMER.MSG.NEXT.LOG.W", b"1").await?;
                    caller.exchange(&ack, b"+ACK").await?;
                    times.push(work::age_ms(begun, &record)?);
                    continue;
                }
                caller.append(&payload).await?;
                times.push(asked.elapsed().as_secs_f64() * 1e3);
                asked = Instant::now();
            }
            Ok(times)
        })
    });

    let mut figures = Figures::of(tasks.collect(), begun, || Ok(cpu_seconds(&pids)? - cpu_before)).await?;
    if let Load::Appends(callers) = kind {
        figures.steady_records_per_second = steady_rate(cluster, cluster.ports[dialled], callers, time).await?;
    }
    Ok(figures)
}

/// The appends per second of callers that connect, one after the other, before the clock starts.
async fn steady_rate(cluster: &Cluster, port: u16, callers: usize, time: Duration) -> Result<f64> {
    let mut connected = Vec::new();
    for _ in 0..callers {
        connected.push(Caller::connect(&cluster.connector, port).await?);
    }

    let begin = Instant::now() + WARM_UP;
    let end = begin + time;
    let mut tasks = JoinSet::<Result<u32>>::new();
    for mut caller in connected {
        tasks.spawn(async move {
            let payload: [u8; 256] = std::array::from_fn(|_| rand::random());
            let mut records = 0;
            while Instant::now() < end {
                caller.append(&payload).await?;
                records += u32::from((begin..end).contains(&Instant::now()));
            }
            Ok(records)
        });
    }

    let records = tasks.join_all().await.into_iter().sum::<Result<u32>>()?;
    Ok(f64::from(records) / time.as_secs_f64())
}
