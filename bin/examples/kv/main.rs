//! A replicated key-value service, whose state is on disk in `redb`. Each process runs one node.
//!
//! ```sh
//! graven init --dir kv-demo \
//!     --node n1=127.0.0.1:5700 --node n2=127.0.0.1:5710 --node n3=127.0.0.1:5720
//! cargo build --release --example kv
//! for n in 1 2 3; do target/release/examples/kv kv-demo/n$n/graven.toml & done
//! echo 'put colour blue' | nc -N 127.0.0.1 5703
//! echo 'get colour' | nc -N 127.0.0.1 5723
//! ```

mod service;
mod store;

use graven::config::NodeConfig;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let file = std::env::args().nth(1).ok_or("usage: kv DIR/NODE/graven.toml")?;

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    service::run(NodeConfig::load(file)?, stop).await
}
