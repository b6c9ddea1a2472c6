//! `graven bench http`: measures appends and live subscribers over HTTP. `graven bench append`
//! measures appends through the client library.
//!
//! Each connection sends a request when the previous request is answered, as the load generator wrk
//! does. With `--rate`, requests are scheduled at even intervals, and latency counts from the
//! scheduled time, as in wrk2.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use graven_net::client::{Client, ClientConfig};
use graven_net::task;
use graven_protocol::NodeValue;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use memchr::memmem;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::cluster::Target;
use super::latencies::SharedLatencies;
use super::{Calls, WARM_UP, join_all, number};
use crate::context::Signals;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, context, out};

/// Measure appends and live subscribers over HTTP
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench http --dev --connections 64 --batch 1\n\nThe leader's port must be plain, as that of `graven dev`. The records stay in the log."
)]
pub(super) struct Http {
    #[command(flatten)]
    target: Target,
    /// Connections that append, with one request in flight each
    #[arg(long, value_name = "K", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    #[command(flatten)]
    calls: Calls,
    /// Requests per second of all connections, at even intervals [default: as many as possible]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Connections that follow the log meanwhile
    #[arg(long, value_name = "F", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    followers: u32,
    /// Whole seconds to measure
    #[arg(long, value_name = "T", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
}

/// How long subscribers keep reading after the measurement has ended, to receive the last records.
const LAST_EVENTS: Duration = Duration::from_secs(1);
/// Length of the hexadecimal timestamp at the start of each record, from which subscribers compute
/// the delivery latency.
const TIME_DIGITS: usize = 16;

/// The measured interval, `begin..end`. The timestamps in records are microseconds since `epoch`.
#[derive(Debug, Clone, Copy)]
struct Span {
    epoch: Instant,
    begin: Instant,
    end: Instant,
}

impl Http {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on_load(global, self.connections + self.followers, async {
            let mut signals = Signals::install_with_hangup()?;
            let measured = self.target.run(global, async |config| signals.interrupt(self.measure(config)).await);
            let figures = measured.await?;
            out::print_result(global, &figures, || self.text(&figures))
        })
    }

    async fn measure(&self, config: ClientConfig) -> CliResult<Value> {
        let address = leader_address(&Client::connect(config).await?).await?;
        let sent = SharedLatencies::new()?;
        let received = SharedLatencies::new()?;
        let mut followers = JoinSet::new();
        let epoch = Instant::now();
        let begin = epoch + WARM_UP + Duration::from_millis(u64::from(self.connections + self.followers));
        let span = Span { epoch, begin, end: begin + Duration::from_secs(self.seconds) };

        for number in 0..self.followers as usize {
            let events = follow(&address).await?;
            followers.spawn(measure_events(events, number, span, received.clone()));
        }
        let mut appends = JoinSet::new();
        for number in 0..self.connections {
            let sender = connect(&address).await?;
            appends.spawn(self.clone().append(sender, address.clone(), number, span, sent.clone()));
        }

        let mut requests = join_all(appends).await?.into_iter().sum();
        if let Some(rate) = self.rate {
            // Cap the count at the requests that `--rate` scheduled in the measured interval. Any
            // excess consists of delayed requests from the warm-up.
            requests = u64::min(requests, u64::from(rate) * self.seconds);
        }

        // Subscribers that fell behind took longer than the measured interval for its records.
        let last_event = join_all(followers).await?.into_iter().fold(span.end, Instant::max);
        let sent = sent.sum()?;
        let received = received.sum()?;

        let records = requests * u64::from(self.calls.batch);
        let mut figures = sent.with_throughput(records, self.calls.size, self.seconds as f64);
        figures["mean_us"] = json!(sent.mean_us());
        figures["requests"] = json!(requests);
        if self.followers > 0 {
            let seconds = (last_event - span.begin).as_secs_f64();
            let mut events = json!({"events_per_second": received.count() as f64 / seconds});
            received.add_to(&mut events);
            figures["followers"] = events;
        }
        Ok(figures)
    }

    /// Appends over one connection. Returns the number of answers in the measured interval.
    async fn append(
        self,
        mut sender: SendRequest<Full<Bytes>>,
        address: String,
        number: u32,
        span: Span,
        latencies: SharedLatencies,
    ) -> CliResult<u64> {
        let mut answered = 0;
        for call in 0_u64.. {
            let due = self.rate.map(|rate| {
                let nth = call * u64::from(self.connections) + u64::from(number);
                span.epoch + Duration::from_secs_f64(nth as f64 / f64::from(rate))
            });
            let at = due.unwrap_or_else(Instant::now);
            // Stop at the end of the measured interval, even if scheduled requests are still
            // unsent.
            if at.max(Instant::now()) >= span.end {
                break;
            }
            if let Some(due) = due {
                tokio::time::sleep_until(due.into()).await;
            }

            let request =
                Request::post("/v1/log").header("host", &address).header("content-type", "application/x-ndjson");
            let request = request.body(Full::new(self.body(span.epoch))).map_err(Failure::internal)?;
            let response = sender.send_request(request).await.map_err(lost)?;
            let response = accepted(response).await?;
            response.into_body().collect().await.map_err(lost)?;

            let now = Instant::now();
            let is_measured = (span.begin..span.end).contains(&now);
            answered += u64::from(is_measured);
            // With `--rate`, also record the latency of responses that arrive after the measured
            // interval. Otherwise a stall at its end would go unnoticed.
            if is_measured || (due.is_some() && now >= span.end) {
                latencies.record(number as usize, now - at);
            }
        }
        Ok(answered)
    }

    /// A request body of `--batch` lines. Each line is a record that begins with the current time.
    fn body(&self, epoch: Instant) -> Bytes {
        let mut line = format!("{:0TIME_DIGITS$x}", epoch.elapsed().as_micros()).into_bytes();
        line.resize(self.calls.size, b'x');
        line.push(b'\n');
        line.repeat(self.calls.batch as usize).into()
    }

    fn text(&self, figures: &Value) -> String {
        let of = |pointer: &str| number(figures, pointer);
        let mut text = format!(
            "{:.0} records/s, {:.1} MB/s ({} records of {} bytes over {} connections)\n\
             latency of a request of {} records: p50 {} us, p99 {} us, p99.9 {} us, max {} us\n",
            of("/records_per_second"),
            of("/mb_per_second"),
            of("/records"),
            self.calls.size,
            self.connections,
            self.calls.batch,
            of("/p50_us"),
            of("/p99_us"),
            of("/p999_us"),
            of("/max_us"),
        );
        if self.followers > 0 {
            text.push_str(&format!(
                "{} followers: {:.0} events/s, from the request to the event p50 {} us, p99 {} us, max {} us\n",
                self.followers,
                of("/followers/events_per_second"),
                of("/followers/p50_us"),
                of("/followers/p99_us"),
                of("/followers/max_us"),
            ));
        }
        text
    }
}

async fn leader_address(client: &Client) -> CliResult<String> {
    let status = client.status().await;
    let leader = status.nodes.into_iter().find(|node| Some(&node.name) == status.leader.as_ref());
    let leader =
        leader.ok_or_else(|| Failure::new(ErrorCode::Unavailable, "there is no leader; see `graven status`"))?;
    match leader.more.get("http_address") {
        Some(Some(NodeValue::Text(address))) => Ok(address.clone()),
        _ => Err(Failure::usage(format!("{} has no HTTP port; set listen.http in its graven.toml", leader.name))),
    }
}

async fn connect(address: &str) -> CliResult<SendRequest<Full<Bytes>>> {
    let stream =
        TcpStream::connect(address).await.map_err(|error| Failure::io(format!("connect to {address}"), &error))?;
    // Disables Nagle's algorithm, which would delay small requests.
    let _ = stream.set_nodelay(true);
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(lost)?;
    task::spawn(connection);
    Ok(sender)
}

/// Subscribes to new records as server-sent events.
async fn follow(address: &str) -> CliResult<Response<Incoming>> {
    let mut sender = connect(address).await?;
    let request = Request::get("/v1/log?from=end&live=sse").header("host", address);
    let request = request.body(Full::default()).map_err(Failure::internal)?;
    accepted(sender.send_request(request).await.map_err(lost)?).await
}

/// Reads server-sent events, and measures the time from each record's append request to the
/// record's arrival at the subscriber. Returns the arrival time of the last measured record.
async fn measure_events(
    events: Response<Incoming>,
    number: usize,
    span: Span,
    latencies: SharedLatencies,
) -> CliResult<Instant> {
    let mut last_arrival = span.begin;
    let mut body = events.into_body();
    let text = memmem::Finder::new("\"text\":\"");
    loop {
        let frame = tokio::time::timeout_at((span.end + LAST_EVENTS).into(), body.frame()).await;
        let Ok(Some(frame)) = frame else { return Ok(last_arrival) };
        let Ok(data) = frame.map_err(lost)?.into_data() else { continue };
        let now = Instant::now();
        let now_us = u64::try_from((now - span.epoch).as_micros()).unwrap_or(u64::MAX);
        // An event whose timestamp is split between two chunks of the HTTP body is not counted.
        for at in text.find_iter(&data) {
            let digits = data.get(at + 8..at + 8 + TIME_DIGITS).and_then(|digits| std::str::from_utf8(digits).ok());
            let Some(sent_us) = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()) else { continue };
            if (span.begin..span.end).contains(&(span.epoch + Duration::from_micros(sent_us))) {
                latencies.record(number, Duration::from_micros(now_us.saturating_sub(sent_us)));
                last_arrival = now;
            }
        }
    }
}

async fn accepted(response: Response<Incoming>) -> CliResult<Response<Incoming>> {
    if response.status().is_success() {
        return Ok(response);
    }
    let status = response.status();
    let body = response.into_body().collect().await.map_err(lost)?.to_bytes();
    Err(Failure::new(
        ErrorCode::Unavailable,
        format!("the node answered {status}: {}", String::from_utf8_lossy(&body).trim()),
    ))
}

fn lost(error: hyper::Error) -> Failure {
    Failure::new(ErrorCode::Unavailable, format!("the HTTP connection was lost: {error}; does the port speak TLS?"))
}
