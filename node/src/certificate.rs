//! The certificates that a node presents: loads them, reloads changed files while the node runs,
//! and checks the certificates in use.
//!
//! graven's nodes and clients verify a node's name, never its address. HTTP clients verify the
//! address, so after a move a node needs a new certificate only for HTTP clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use graven_net::task;
use graven_net::tls::{InUse, Port, Purpose, Reload, TlsError, TlsFiles, TlsIdentity, UnixTime, is_own_authority};
use tracing::{info, warn};

use crate::config::{NodeConfig, split_address};
use crate::context::{LocalNode, NodeContext};

/// Loads the node's certificate, key and CA certificates. Also loads the certificate chains of the
/// HTTP and Kafka ports, if those ports are enabled and have their own.
///
/// # Errors
/// A file cannot be used. The error names it.
pub fn load(config: &NodeConfig) -> Result<TlsIdentity, TlsError> {
    let own = &config.tls;
    let tls =
        TlsIdentity::load(TlsFiles { ca: own.ca.clone(), certificate: own.certificate.clone(), key: own.key.clone() })?;

    let NodeConfig { http, kafka, .. } = config;
    for (port, listen, chain) in [(Port::Http, http.listen, &http.chain), (Port::Kafka, kafka.listen, &kafka.chain)] {
        if let (Some(_), Some(files)) = (listen, chain) {
            tls.present(port, files.clone())?;
        }
    }
    Ok(tls)
}

/// The name of a certificate in metrics, such as `node`, `http intermediate 1` or `authority 1`.
#[must_use]
pub fn label(certificate: &InUse) -> String {
    let chain = match certificate.purpose {
        Purpose::Node => "node",
        Purpose::Port(Port::Http) => "http",
        Purpose::Port(Port::Kafka) => "kafka",
        Purpose::Authority => return format!("authority {}", certificate.position + 1),
    };
    match certificate.position {
        0 => chain.to_owned(),
        position => format!("{chain} intermediate {position}"),
    }
}

/// The certificates that the node presents, on any port.
pub fn presented(tls: &TlsIdentity) -> impl Iterator<Item = InUse> + use<> {
    tls.in_use().into_iter().filter(|certificate| certificate.purpose != Purpose::Authority)
}

/// A warning that lists the `certificates` that are overdue for renewal; `None` if there are none.
pub fn warning(config: &NodeConfig, certificates: impl Iterator<Item = InUse>) -> Option<String> {
    let now = UnixTime::now();
    let sentence = |certificate: InUse| {
        let chain = match certificate.purpose {
            Purpose::Port(port) => format!("the {port} certificate of {}", config.name),
            Purpose::Node | Purpose::Authority => format!("the certificate of {}", config.name),
        };
        let what = match certificate.position {
            0 => chain,
            _ => format!("the intermediate {:?} of {chain}", certificate.subject),
        };
        let at = certificate.dates.not_after;
        format!("{what} {} at {at} ({})", if at < now { "expired" } else { "expires" }, certificate.file.display())
    };
    let ending: Vec<_> = certificates.filter(|certificate| certificate.dates.is_ending(now)).map(sentence).collect();
    (!ending.is_empty()).then(|| ending.join("; "))
}

/// One sentence about a problem with the node's certificate; `None` if there is no problem.
///
/// Expiry is not reported here: the node's status has a field for it.
pub fn problem(config: &NodeConfig, tls: &TlsIdentity) -> Option<String> {
    let name = &config.name;
    if let Some(cause) = tls.reload_error() {
        return Some(format!("the certificate files of {name} are not in use: {cause}"));
    }
    if let Some((port, cause)) = Port::ALL.into_iter().find_map(|port| Some((port, tls.port_reload_error(port)?))) {
        return Some(format!("the {port} certificate files of {name} are not in use: {cause}"));
    }

    // Check that the Kafka certificate covers the advertised host, to which Kafka's clients
    // connect. The HTTP port's own certificate is not checked, because HTTP clients may use any
    // name that resolves to this node.
    if let Some(Ok((host, _))) = config.kafka.advertise.as_deref().map(split_address)
        && tls.has_own_chain(Port::Kafka)
        && !tls.port_names_host(Port::Kafka, host)
    {
        return Some(format!(
            "the Kafka certificate of {name} does not name {host}, so Kafka's clients reject the node; get one that \
             does, or set advertise.kafka"
        ));
    }
    if config.http.plain {
        return None;
    }

    let http = config.http.listen.map(|_| (Port::Http, &config.advertise.client));
    let kafka = config.kafka.listen.and(config.kafka.advertise.as_ref()).map(|address| (Port::Kafka, address));
    http.into_iter().chain(kafka).filter(|(port, _)| !tls.has_own_chain(*port)).find_map(|(port, address)| {
        let host = split_address(address).ok()?.0.trim_end_matches('.');
        let request = if is_own_authority(tls.current().authority()) { "" } else { " --request" };
        (!tls.current().names_host(host)).then(|| {
            format!(
                "the certificate of {name} does not name {host}, so {port} clients reject the node; create one that \
                 does with `graven certs renew {name} --dir DIR{request}`"
            )
        })
    })
}

/// The addresses whose hosts HTTP and Kafka clients expect in the node's certificate.
pub fn advertised(config: &NodeConfig) -> impl Iterator<Item = &String> {
    [&config.advertise.client].into_iter().chain(&config.kafka.advertise)
}

/// Whether a TLS handshake has failed because the client refused this node's certificate. OpenSSL
/// sends the TLS alert unencrypted, so the refusal may also appear as a TLS record that cannot be
/// decrypted.
pub fn is_refusal(cause: &std::io::Error) -> bool {
    let cause = cause.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(_) | rustls::Error::DecryptError))
}

/// Starts the task that reloads the certificate, if the node is embedded. The daemon reloads
/// certificates itself, also on SIGHUP.
pub(crate) fn maybe_start(context: &NodeContext) {
    if context.local.is_embedded {
        task::spawn(keep_current(Arc::downgrade(&context.local)));
    }
}

/// Checks the certificate every [`RELOAD_EVERY`], until the node stops.
async fn keep_current(local: Weak<LocalNode>) {
    let mut check = CertificateCheck::default();
    while let Some(local) = local.upgrade() {
        check.run(&local.config, &local.tls).await;
        drop(local);
        tokio::time::sleep(RELOAD_EVERY).await;
    }
}

/// Reloads the certificate files of `tls` periodically, for as long as the future is polled. Use it
/// before the node has started, because a certificate may expire during a long repair of the log.
/// Errors are ignored here: the node reports invalid files once it runs.
pub async fn keep_reloading(tls: TlsIdentity) -> Infallible {
    loop {
        tokio::time::sleep(RELOAD_EVERY).await;
        let shared = tls.clone();
        let _ = task::spawn_blocking(move || reload(&shared)).await;
    }
}

#[derive(Debug, Default)]
pub struct CertificateCheck {
    /// The warnings that apply, and when each was last logged.
    warned: BTreeMap<String, Instant>,
}

impl CertificateCheck {
    /// Reloads the certificates and keys whose files have changed. If new files are invalid, the
    /// old pair stays in use. Logs each warning when it first applies, and then once a day.
    pub async fn run(&mut self, config: &NodeConfig, tls: &TlsIdentity) {
        // Runs on the blocking pool: the certificate files may be on a hung disk, which must not
        // stall the signals and timers of this thread.
        let shared = tls.clone();
        // A join error needs no handling: either the task panicked and the panic was printed, or
        // the node is stopping.
        for (what, reloaded) in task::spawn_blocking(move || reload(&shared)).await.unwrap_or_default() {
            if matches!(reloaded, Ok(Reload::Replaced)) {
                info!("new {what} in use");
            }
        }

        let warnings = warnings(config, tls);
        self.warned.retain(|warning, at| warnings.contains(warning) && at.elapsed() < WARN_EVERY);
        for warning in warnings {
            self.warned.entry(warning).or_insert_with_key(|warning| {
                warn!("{warning}");
                Instant::now()
            });
        }
    }
}

/// Reloads the node's files and those of its ports. Each result comes with a name for messages.
fn reload(tls: &TlsIdentity) -> Vec<(String, Result<Reload, TlsError>)> {
    let mut reloaded = vec![("certificate".to_owned(), tls.reload_if_changed())];
    reloaded.extend(Port::ALL.map(|port| (format!("{port} certificate"), tls.reload_port(port))));
    reloaded
}

fn warnings(config: &NodeConfig, tls: &TlsIdentity) -> Vec<String> {
    let unused = Port::ALL.map(|port| tls.port_reload_error(port)).into_iter().chain([tls.reload_error()]).flatten();
    let mut warnings: Vec<_> =
        unused.map(|cause| format!("cannot use the new certificate, the old one stays in use: {cause}")).collect();
    if warnings.is_empty() {
        warnings.extend(problem(config, tls));
    }

    warnings.extend(warning(config, presented(tls)).map(|ending| format!("{ending}; {RENEW}")));
    for InUse { purpose, dates, .. } in tls.in_use() {
        if purpose == Purpose::Authority && dates.is_ending(UnixTime::now()) {
            warnings.push(format!(
                "the authority's certificate expires on {}, after which HTTP and Kafka clients may refuse this node; \
                 replace it with `graven certs authority --renew`",
                dates.not_after
            ));
        }
    }
    warnings
}

/// Advice on renewing a certificate, to append to the text of a [`warning`].
pub const RENEW: &str = "get a new one from its authority, or with `graven certs renew NAME --dir DIR`";
pub const RELOAD_EVERY: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(24 * 3600);
