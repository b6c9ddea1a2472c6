//! Certificates that live for moments, under load on every port. With GRAVEN_LONG=1 they live for
//! two minutes, and the load lasts ten.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use graven::{Item, Start};
use graven_test_support::{is_long, isolated};

use super::{Site, has, kcat_login, reload, text};
use crate::common::{PATIENCE, connect, finish_within, wait_for_exit};
use crate::work::Running;

#[derive(Clone, Copy)]
struct Scale {
    life_seconds: i64,
    renewal: Duration,
    load_seconds: u64,
}

const SHORT: Scale = Scale { life_seconds: 20, renewal: Duration::from_secs(4), load_seconds: 22 };
const LONG: Scale = Scale { life_seconds: 120, renewal: Duration::from_secs(80), load_seconds: 600 };
/// The pause of each kind of load.
const PAUSE: Duration = Duration::from_millis(200);

impl Scale {
    fn steps(self) -> u64 {
        self.load_seconds * 5
    }

    /// The deadline of a load with a fixed number of steps, which a busy machine slows down.
    fn patience(self) -> Duration {
        PATIENCE + Duration::from_secs(3 * self.load_seconds)
    }
}

fn renew(site: &Site, scale: Scale) {
    let requests = (1..=3).map(|node| site.bare.path(node, "node.csr"));
    for request in requests.chain([site.bare.dir.join("client.csr")]) {
        site.company.certify(&request, 0..scale.life_seconds);
    }
}

/// Appends, takes a lock, and gets each record back from one subscription.
async fn native(site: &Site, scale: Scale) {
    let client = connect(&site.bare.dir.join("client.toml")).await;
    let session = client.session(Duration::from_secs(60)).await.expect("a session");
    let mut records = client.subscribe(Start::Offset(0)).await.expect("subscribed");
    let began = Instant::now();
    while began.elapsed().as_secs() < scale.load_seconds {
        let ack = client.append(["native"]).await.expect("appended");
        session.lock("native").await.expect("locked").release().await;
        let is_own =
            |item| matches!(item, Item::Records(records) if records.iter().any(|record| record.offset == ack.first));
        while !is_own(records.next().await.expect("endless").expect("no error")) {}
        tokio::time::sleep(PAUSE).await;
    }
    let reachable = client.status().await.nodes.iter().filter(|node| node.reachable).count();
    assert_eq!(reachable, 3);
}

/// Repeats a request at a follower, on one connection for as long as the node allows.
fn http(site: &Site, scale: Scale, args: &[&str], path: &str) {
    let steps = scale.steps();
    let url = format!("https://{}{}", site.address(2, 2), path.replace("STEPS", &format!("[1-{steps}]")));
    let mut curl = isolated("curl");
    curl.args(["-sS", "--noproxy", "*", "--rate", "5/s", "--cacert", text(&site.company.root())]);
    curl.args(["-w", "\nstatus %{http_code} connects %{num_connects}\n"]).args(args).arg(url);
    let answers = finish_within(&mut curl, b"", scale.patience()).expect(0).text();

    let new = answers.matches("\nstatus 200 connects 1\n").count();
    let reused = answers.matches("\nstatus 200 connects 0\n").count();
    assert_eq!((new + reused) as u64, steps, "{path}: {answers}");
    assert!(new > 1 && reused > new, "{path}: {new} connections for {steps} requests");
}

/// Follows the log. The events must end without an error, before the certificate does.
fn events(site: &Site, scale: Scale, authorization: &str) {
    let url = format!("https://{}/v1/log?live=sse", site.address(3, 2));
    let limit = scale.life_seconds.to_string();
    let args = ["-fN", "-m", &limit, "-H", authorization, &url];
    assert!(super::curl(&site.company.root(), &args).expect(0).text().contains("data:"));
}

/// One producer and one consumer, which retry as Kafka's clients do.
fn kafka(site: &Site, scale: Scale, token: &str) {
    let login = kcat_login(&site.address(2, 3), &site.company.root(), token);
    let kcat = |args: &[&str]| {
        let mut command = isolated("kcat");
        command.args(&login).args(["-E", "-t", "orders"]).args(args);
        command
    };
    let mut producer = kcat(&["-P", "-X", "enable.idempotence=true"]);
    let mut producer = Running(producer.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    let mut consumer = kcat(&["-C", "-o", "beginning", "-c", &scale.steps().to_string()]);
    let consumer = thread::spawn(move || finish_within(&mut consumer, b"", scale.patience()).expect(0).text());

    // Long lines, because kcat reads its input in blocks.
    let lines: Vec<_> = (0..scale.steps()).map(|step| format!("{step:>1100}\n")).collect();
    let mut input = producer.0.stdin.take().expect("piped");
    for line in &lines {
        input.write_all(line.as_bytes()).expect("kcat reads");
        thread::sleep(PAUSE);
    }
    drop(input);
    assert!(wait_for_exit(&mut producer.0, PATIENCE).success());
    assert!(consumer.join().expect("consumed") == lines.concat(), "each record once, in order");
}

#[test]
fn renewals_cause_no_error_and_no_election() {
    let scale = if is_long() { LONG } else { SHORT };
    // A busy machine must not cause an election. A lost connection shows in the logs instead.
    let Some(mut site) = Site::made(3, &["raft.election_ms=3000"]).filter(|_| has("kcat")) else { return };
    renew(&site, scale);
    (1..=3).for_each(|node| site.bare.start(node, &[]));
    let (running, stopped) = mpsc::channel::<()>();
    let site = &site;

    thread::scope(|scope| {
        scope.spawn(move || {
            while stopped.recv_timeout(scale.renewal) == Err(mpsc::RecvTimeoutError::Timeout) {
                renew(site, scale);
                (1..=3).for_each(|node| reload(&site.bare, node));
            }
        });
        let _running = running;
        site.bare.lead(1);
        site.bare.run(&["stream", "create", "orders"], b"").expect(0);
        let token = site.token();
        let authorization = format!("authorization: Bearer {token}");
        let [certificate, key] = ["client.crt", "client.key"].map(|file| site.bare.dir.join(file));
        let term = site.bare.says(1, "term");

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        thread::scope(|loads| {
            let by_certificate = ["--http1.1", "--cert", text(&certificate), "--key", text(&key), "-d", "one"];
            loads.spawn(move || http(site, scale, &by_certificate, "/v1/log#STEPS"));
            loads.spawn(|| http(site, scale, &["--http2", "-H", &authorization, "-d", "two"], "/v1/log#STEPS"));
            loads.spawn(|| http(site, scale, &["-H", &authorization, "-XPOST"], "/v1/locks/lSTEPS?ttl=5s"));
            loads.spawn(|| events(site, scale, &authorization));
            loads.spawn(|| kafka(site, scale, &token));
            runtime.block_on(native(site, scale));
        });

        assert!(term.is_number() && site.bare.says(1, "term") == term);
        for log in (1..=3).map(|node| site.bare.words(node)) {
            assert!(!log.contains("lane is down") && !log.contains("expired"), "{log}");
        }
    });
}
