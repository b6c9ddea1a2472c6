//! The threads that serve native clients, as on a machine with many processors.

use tokio::task::JoinSet;

use crate::common::{Dev, connect};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_on_several_threads_append_in_order_and_read_everything() {
    const CLIENTS: u64 = 8;
    const APPENDS: u64 = 40;
    let mut dev = Dev::start(1, &["limits.port_threads=4"]);
    let reader = connect(&dev.client).await;
    let mut subscription = reader.subscribe(graven::Start::Beginning).await.expect("subscribed");
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let file = dev.client.clone();
        clients.spawn(async move {
            let client = connect(&file).await;
            for append in 0..APPENDS {
                client.append([[number as u8, append as u8]]).await.expect("appended");
                tokio::time::sleep(std::time::Duration::from_millis(15)).await;
            }
        });
    }
    let mut next = [0; CLIENTS as usize];
    while next.iter().any(|next| u64::from(*next) < APPENDS) {
        let item = subscription.next().await.expect("no end").expect("an item");
        let graven::Item::Records(records) = item else { continue };
        for record in records.iter() {
            let next = &mut next[usize::from(record.payload[0])];
            assert_eq!(record.payload[1], *next);
            *next += 1;
        }
    }
    clients.join_all().await;
    assert!(dev.stop().success());
}
