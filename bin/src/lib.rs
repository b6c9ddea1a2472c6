//! graven: a persistent replicated log.
//!
//! Nodes agree by Raft on one append-only sequence of records, write it to checksummed,
//! memory-mapped segments, and hand the committed records to clients that follow the stream. There
//! are three ways to use this crate:
//!
//! - [`Client`] appends to a cluster, and its [`Consumer`]s follow the records (feature `client`);
//! - [`Node`] embeds a node with a state machine of your own (feature `embed`, or `node` with the
//!   HTTP port);
//! - the `graven` command (feature `cli`, the default).
//!
//! The same [`Client`] also has named streams and topics, work queues, locks and elections, keys,
//! transactions, scheduled records and backups.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use graven::{Client, ClientConfig};
//!
//! let client = Client::connect(ClientConfig::load("graven-dev/client.toml")?).await?;
//! client.stream("orders").append(["books", "shoes"]).await?;
//!
//! let mut orders = client.stream("orders").consumer().cursor("billing").await?;
//! while let Some(record) = orders.next().await? {
//!     println!("{} {:?}", record.offset, record.payload);
//! }
//! # Ok(())
//! # }
//! ```

pub use graven_net::client::*;
#[cfg(feature = "embed")]
pub use node::{ApplyError, Node, Offset, StateMachine, WriteSnapshot};

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(feature = "embed")]
pub mod node;
#[cfg(feature = "embed")]
pub mod testing;

#[cfg(feature = "embed")]
#[doc(hidden)]
pub use graven_node::health;
#[cfg(feature = "embed")]
#[doc(inline)]
pub use graven_node::{backup, config, init};
#[cfg(feature = "embed")]
#[doc(inline)]
pub use graven_replica::membership as members;

/// The internal crate `graven-replica`. Programs name the types in the signatures of [`backup`] by
/// these paths.
#[cfg(feature = "embed")]
#[doc(hidden)]
pub use graven_replica as replica;
