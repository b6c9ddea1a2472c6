//! Runs the Rust programs of docs/use/consumers.md, each with the lowest role that the page names.

mod programs;
#[allow(dead_code, reason = "only the example has a use for `main`")]
#[path = "../../../../examples/consumer.rs"]
mod snapshot_example;

use std::path::PathBuf;
use std::time::Duration;

use graven::{ClientConfig, StreamAttributes};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::close_and_read;
use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, run};

const PAGE: &str = include_str!("../../../../../docs/use/consumers.md");

/// Issues credentials with this role, and returns their client's file.
fn issue(dev: &Dev, role: &str) -> PathBuf {
    run(["certs", "client", role, "--role", role, "--dir", dev.dir.to_str().expect("UTF-8")]).expect(0);
    dev.dir.join(format!("client-{role}/client.toml"))
}

#[test]
fn the_page_has_the_programs_that_are_tested() {
    let programs: Vec<_> = include_str!("programs.rs").split("pub(super) ").skip(1).collect();
    assert_eq!(programs.len(), 3);
    for program in programs {
        assert!(PAGE.contains(&format!("```rust\n{}\n```", program.trim_end())), "{program}");
    }
}

#[tokio::test]
async fn each_program_handles_each_order_once_also_if_it_runs_again() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let reader = connect(&issue(&dev, "read")).await;
    let client = connect(&issue(&dev, "append")).await;
    client.stream("invoices").create(StreamAttributes::default()).await.unwrap();
    client.stream("orders").append(["books", "shoes"]).await.unwrap();
    client.stream("orders").close().await.unwrap();

    let mut printed = Vec::new();
    for _ in 0..2 {
        programs::print_orders(&reader, &mut printed).await.unwrap();
        assert_eq!(programs::count_bytes(&reader, &dev.dir.join("total")).await.unwrap(), 10);
        tokio::try_join!(programs::write_invoices(&client), programs::write_invoices(&client)).unwrap();
    }
    assert_eq!(printed, b"booksshoes");
    assert_eq!(close_and_read(&client, "invoices").await, ["invoice 0", "invoice 1"]);
}

/// The test `process` runs this program as an admin, through an outage and trims.
#[tokio::test]
async fn the_program_with_snapshots_needs_no_admin() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let file = issue(&dev, "append");
    let client = connect(&file).await;
    client.append(["covered"]).await.unwrap();
    client.put_snapshot("total", 1, &b"5"[..]).await.unwrap();
    client.append(vec!["abc"; 1000]).await.unwrap();

    let config = ClientConfig::load(file).unwrap();
    let next_snapshot = async {
        loop {
            let (snapshot, mut body) = client.get_snapshot("total").await.unwrap();
            let mut total = String::new();
            if snapshot.offset > 1 && body.read_to_string(&mut total).await.is_ok() {
                return (snapshot.offset, total);
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let stored = tokio::select! {
        () = snapshot_example::consume(&config, "a") => panic!("the log has no end"),
        stored = timeout(PATIENCE, next_snapshot) => stored.expect("in time"),
    };
    assert_eq!(stored, (1001, "3005".to_owned()));
}
