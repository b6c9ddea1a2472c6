//! Runs the programs of docs/use/consumers.md.

mod programs;

use graven::StreamAttributes;

use super::close_and_read;
use crate::common::{Dev, SMALL_SEGMENTS, connect};

const PAGE: &str = include_str!("../../../../../docs/use/consumers.md");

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
    let client = connect(&dev.client).await;
    client.stream("invoices").create(StreamAttributes::default()).await.unwrap();
    client.stream("orders").append(["books", "shoes"]).await.unwrap();
    client.stream("orders").close().await.unwrap();

    let mut printed = Vec::new();
    for _ in 0..2 {
        programs::print_orders(&client, &mut printed).await.unwrap();
        assert_eq!(programs::count_bytes(&client, &dev.dir.join("total")).await.unwrap(), 10);
        tokio::try_join!(programs::write_invoices(&client), programs::write_invoices(&client)).unwrap();
    }
    assert_eq!(printed, b"booksshoes");
    assert_eq!(close_and_read(&client, "invoices").await, ["invoice 0", "invoice 1"]);
}
