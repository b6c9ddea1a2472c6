//! The settings of the Kafka port.

use std::net::SocketAddr;

use super::split_address;

/// `listen.kafka` and `advertise.kafka`: the port for Kafka's clients. The port uses TLS and checks
/// credentials unless `http.plain` is set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct KafkaSection {
    /// The TCP address to bind. `None` turns the port off.
    pub listen: Option<SocketAddr>,
    /// The `HOST:PORT` that the node advertises to Kafka's clients. Defaults to the host of
    /// `advertise.client` and the port of `listen`.
    pub advertise: Option<String>,
}

impl KafkaSection {
    pub(super) fn new(listen: Option<SocketAddr>, advertise: Option<String>, client: &str) -> KafkaSection {
        let host = client.rsplit_once(':').map_or(client, |(host, _)| host);
        KafkaSection {
            listen,
            advertise: listen.map(|at| advertise.unwrap_or_else(|| format!("{host}:{}", at.port()))),
        }
    }

    /// Validates the section. Fails with the name of the invalid key and a message.
    pub(super) fn check(&self, is_plain: bool) -> Result<(), (&'static str, String)> {
        if let Some(address) = &self.advertise {
            split_address(address).map_err(|why| ("advertise.kafka", why))?;
        }
        match self.listen {
            Some(address) if is_plain && !address.ip().to_canonical().is_loopback() => Err((
                "http.plain",
                format!("is true and listen.kafka is {address}: without TLS only a loopback address is safe"),
            )),
            _ => Ok(()),
        }
    }
}
