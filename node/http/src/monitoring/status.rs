//! `/v1/status`: the output of `graven status --json`, collected by this node, and the caller's
//! rights. `/`: a web page that shows this status and these rights, and also the data that the
//! caller may read.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use graven_net::server::Caller;
use graven_net::tls::Scope;
use graven_node::handle::Admitted;
use graven_protocol::ClusterStatus;
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde_json::json;

use crate::HttpPort;
use crate::body::{Body, full, json_response};

/// How long the collected cluster status is cached. This bounds the load on the nodes, however many
/// status pages are open.
const FRESH: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Answered<'a> {
    /// The node that collected the status.
    node: &'a str,
    /// Why the node that collected the status finds no leader; `None` if it knows no specific
    /// cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    excluded: Option<String>,
    #[serde(flatten)]
    status: ClusterStatus,
}

pub(crate) async fn answer(port: &HttpPort, by: &Admitted) -> Response<Body> {
    let node = &by.node;
    let ask = async {
        let status = node.cluster_status().await;
        let excluded = node.exclusion().filter(|_| status.leader.is_none());
        let status = Answered { node: &node.config().name, excluded, status };
        Arc::<str>::from(serde_json::to_string(&status).unwrap_or_default())
    };
    let text = port.last_status.get((), FRESH, ask).await;

    // Add the caller's rights to a copy of the status, because all callers share the cached object.
    let Caller { name, role, scope } = &by.caller;
    let role = role.name_with(scope.as_deref());
    let scope = scope.as_deref().map(|scope| if scope.is_monitor() { Scope::default() } else { scope.clone() });
    let caller = json!({"name": &**name, "role": role, "scope": scope});
    json_response(&format!("{},\"caller\":{caller}}}", text.strip_suffix('}').unwrap_or(&text)))
}

/// The status page: a single document, whose `Content-Security-Policy` allows no other script or
/// style, and forbids inserting strings into the page as HTML.
pub(crate) fn page() -> Response<Body> {
    static PAGE: OnceLock<(String, HeaderValue)> = OnceLock::new();
    let (page, policy) = PAGE.get_or_init(|| {
        let hash = |text: &str| STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
        let policy = format!(
            "default-src 'none'; connect-src 'self'; img-src data:; script-src 'sha256-{}'; style-src 'sha256-{}'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
            hash(SCRIPT),
            hash(STYLE)
        );
        let page = MARKUP.replacen("<style>", &format!("<style>{STYLE}"), 1);
        let page = page.replacen("<script>", &format!("<script>{SCRIPT}"), 1);
        (page, HeaderValue::from_str(&policy).unwrap_or(HeaderValue::from_static("default-src 'none'")))
    });

    let mut response = Response::new(full(page.as_str()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, policy.clone());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response
}

const MARKUP: &str = include_str!("../page/index.html");
const STYLE: &str = include_str!("../page/style.css");
const SCRIPT: &str = concat!(
    include_str!("../page/base.js"),
    include_str!("../page/cluster.js"),
    include_str!("../page/groups.js"),
    include_str!("../page/lists.js"),
    include_str!("../page/search.js"),
    include_str!("../page/records.js"),
    include_str!("../page/main.js"),
);
