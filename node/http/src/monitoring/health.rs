//! Liveness and readiness probes: `/livez` and `/readyz`.
//!
//! A node is alive while its protocol thread answers. A missing leader, a full disk or a damaged
//! log does not fail this probe, because a restart would not help. A node is ready when all checks
//! pass; `?verbose` lists them.

use std::time::Duration;

use graven_net::tls::UnixTime;
use graven_node::handle::{NodeHandle, certificate_label, presented};
use graven_protocol::NodeState;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

use crate::HttpPort;
use crate::body::{Body, full};

/// `/livez` fails if the protocol thread does not answer within this time.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// `/readyz` fails if a log write has been waiting for the disk this long.
const DISK_STALL_MS: u64 = 5_000;

pub(crate) async fn livez(port: &HttpPort) -> Response<Body> {
    // A node that is still starting counts as alive, because reading or repairing its log may take
    // long.
    let Some(node) = port.node.get() else { return text(StatusCode::OK, "ok\n".to_owned()) };
    if node.answers(ALIVE_TIMEOUT).await {
        text(StatusCode::OK, "ok\n".to_owned())
    } else {
        text(StatusCode::SERVICE_UNAVAILABLE, "the protocol thread does not answer\n".to_owned())
    }
}

pub(crate) async fn readyz(port: &HttpPort, parts: &Parts) -> Response<Body> {
    let checks = match port.node.get() {
        Some(node) => checks(node).await,
        None => vec![("started", Err("the node reads or repairs its log".to_owned()))],
    };
    let is_ready = checks.iter().all(|(_, result)| result.is_ok());
    let is_verbose = parts.uri.query().is_some_and(|query| query.split('&').any(|part| part.starts_with("verbose")));

    let mut lines = String::new();
    for (name, result) in &checks {
        match result {
            Err(why) => lines.push_str(&format!("[-]{name} failed: {why}\n")),
            Ok(()) if is_verbose => lines.push_str(&format!("[+]{name} ok\n")),
            Ok(()) => {}
        }
    }

    if !is_ready {
        text(StatusCode::SERVICE_UNAVAILABLE, lines + "not ready\n")
    } else if is_verbose {
        text(StatusCode::OK, lines + "ready\n")
    } else {
        text(StatusCode::OK, "ok\n".to_owned())
    }
}

type Check = (&'static str, Result<(), String>);

async fn checks(node: &NodeHandle) -> Vec<Check> {
    let view = *node.view().borrow();
    let health = node.log_state();
    let log = if view.diverged {
        Err("the log differs from that of the other nodes".to_owned())
    } else if view.recovering {
        Err("the log is being recovered; until then the node does not vote".to_owned())
    } else if health == NodeState::Damaged {
        Err("the log is damaged; see `graven status`".to_owned())
    } else if health == NodeState::Recovering {
        Err("the log is being repaired".to_owned())
    } else {
        Ok(())
    };

    let stalled_ms = node.stalled_ms();
    let disk = if view.disk_full {
        Err("the disk is full".to_owned())
    } else if stalled_ms >= DISK_STALL_MS {
        Err(format!("a write has been waiting for {stalled_ms} ms"))
    } else {
        Ok(())
    };

    let has_leader = node.leader().borrow().leader.is_some();
    let leader = match node.peers().commit_stall {
        _ if !has_leader => Err(node.no_leader()),
        Some(stall) => Err(stall.to_string()),
        None => Ok(()),
    };

    let certificate = match presented(node.tls()).find(|presented| presented.dates.not_after <= UnixTime::now()) {
        Some(ended) => {
            Err(format!("it expired at {} ({}); renew it", ended.dates.not_after, certificate_label(&ended)))
        }
        None => Ok(()),
    };

    let mut checks =
        vec![("started", Ok(())), ("leader", leader), ("log", log), ("disk", disk), ("certificate", certificate)];
    checks.extend(node.check_machine().map(|result| ("machine", result)));
    // This check takes seconds if it fails, so it runs only if it decides the result.
    if checks.iter().all(|(_, result)| result.is_ok()) {
        checks.push(("reads", node.check_up_to_date().await.map_err(|failure| failure.message)));
    }
    checks
}

fn text(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(full(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
