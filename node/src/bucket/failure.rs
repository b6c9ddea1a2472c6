//! The causes of failed requests to the bucket or to a credential service.
//!
//! The errors of `object_store` hide the HTTP status, and their messages may quote credentials. So
//! the HTTP connector records each response in a task-local variable, from which the cause is
//! taken.

use std::cell::RefCell;
use std::error::Error;
use std::fmt;

use hyper::header::{AUTHORIZATION, HeaderMap, LOCATION};
use hyper::{Response, StatusCode};
use object_store::client::{HttpError, HttpErrorKind};
use quick_xml::events::Event;

use super::credentials::Unusable;

/// The longest part of a server's message that an error repeats.
const MESSAGE_CHARS_MAX: usize = 300;

tokio::task_local! {
    /// The cause to report if the task's request fails now.
    static CAUSE: RefCell<Cause>;
}

/// The cause of a failed request. Its text contains no credentials.
#[derive(Debug, Clone)]
pub(super) enum Cause {
    /// The request has failed before anything was sent.
    NotSent,
    /// There are no credentials, or the server could not be reached.
    NoAnswer(String),
    /// The server has reported success, with an answer that cannot be used.
    InvalidAnswer,
    /// The server has redirected without naming a location, as S3 does for a wrong region.
    Redirected,
    Refused(Refusal),
}

/// An HTTP response with an error status.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    /// S3's name for the error, such as `NoSuchKey`; empty if the body has none.
    pub(super) code: String,
    message: String,
}

/// Runs a request of `object_store`. If it fails, returns a `Cause` instead of the library's error.
pub(super) async fn explained<T>(request: impl Future<Output = object_store::Result<T>>) -> Result<T, Cause> {
    let request = async { request.await.map_err(|error| Cause::of(&error)) };
    CAUSE.scope(RefCell::new(Cause::NotSent), request).await
}

/// Records a response as the cause to report if its request fails. Credentials from the request's
/// headers, `sent`, are removed from the server's message.
pub(super) fn note_answer(answer: &Response<bytes::Bytes>, sent: &HeaderMap) {
    let status = answer.status();
    let cause = if status.is_success() {
        Cause::InvalidAnswer
    } else if status.is_redirection() && !answer.headers().contains_key(LOCATION) {
        Cause::Redirected
    } else {
        Cause::Refused(Refusal::new(status, &String::from_utf8_lossy(answer.body()), sent))
    };

    let noted = CAUSE.try_with(|noted| noted.replace(cause));
    debug_assert!(noted.is_ok(), "a request runs outside of `explained`");
}

impl Cause {
    /// Determines the cause of a request's `error`. Call this right away, in the Tokio task that
    /// made the request, because the details are kept in a task-local variable.
    pub(super) fn of(error: &object_store::Error) -> Cause {
        let first: &(dyn Error + 'static) = error;
        for cause in std::iter::successors(Some(first), |&cause| cause.source()) {
            if let Some(Unusable(why)) = cause.downcast_ref() {
                return Cause::NoAnswer(why.clone());
            }
            if let Some(http) = cause.downcast_ref::<HttpError>().filter(|http| http.kind() != HttpErrorKind::Decode) {
                return Cause::NoAnswer(http.source().map(ToString::to_string).unwrap_or_default());
            }
        }
        CAUSE.try_with(|noted| noted.borrow().clone()).unwrap_or(Cause::NotSent)
    }

    /// Whether the server has found the request invalid, for a reason that lasts.
    pub(super) fn is_bad_request(&self) -> bool {
        matches!(self, Cause::Refused(Refusal { status: StatusCode::BAD_REQUEST, code, .. }) if code != "RequestTimeout")
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::NotSent => f.write_str("the settings make no valid request"),
            Cause::NoAnswer(why) => f.write_str(why),
            Cause::InvalidAnswer => f.write_str("the answer is invalid"),
            Cause::Redirected => f.write_str("the server redirects; check bucket.region"),
            Cause::Refused(Refusal { status, code, message }) => match (code.is_empty(), message.is_empty()) {
                (true, true) => write!(f, "{status}"),
                (true, false) => write!(f, "{status}: {message}"),
                (false, true) => write!(f, "{status}: {code}"),
                (false, false) => write!(f, "{status}: {code} ({message})"),
            },
        }
    }
}

impl Refusal {
    fn new(status: StatusCode, xml: &str, sent: &HeaderMap) -> Refusal {
        let is_code = |code: &String| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let code = element(xml, "Code").filter(is_code).unwrap_or_default();
        let message = element(xml, "Message").unwrap_or_default();
        Refusal { status, code, message: without_credentials(&message, sent) }
    }
}

/// Returns a server's error message, with the credentials from the request headers (`sent`) masked.
/// Returns an empty string for unsigned requests, such as those to a credential service.
fn without_credentials(message: &str, sent: &HeaderMap) -> String {
    let header = |name: &str| sent.get(name)?.to_str().ok();
    let key_id = header(AUTHORIZATION.as_str()).and_then(|value| value.split_once("Credential=")?.1.split('/').next());
    if key_id.is_none() {
        return String::new();
    }

    let mut message = message.to_owned();
    for secret in [header("x-amz-security-token"), key_id].into_iter().flatten() {
        message = message.replace(secret, "***");
    }
    message.replace(char::is_control, " ").chars().take(MESSAGE_CHARS_MAX).collect()
}

/// The text of the first XML element with this name. `None` if that is missing, empty or malformed.
pub(super) fn element(xml: &str, name: &str) -> Option<String> {
    let mut reader = quick_xml::Reader::from_str(xml);
    let start = loop {
        match reader.read_event().ok()? {
            Event::Start(tag) if tag.local_name().as_ref() == name.as_bytes() => break tag,
            Event::Eof => return None,
            _ => {}
        }
    };

    let escaped = reader.read_text(start.name()).ok()?.decode().ok()?;
    let text = quick_xml::escape::unescape(escaped.trim()).ok()?;
    (!text.is_empty()).then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_decoded_before_its_credentials_are_masked() {
        let mut sent = HeaderMap::new();
        sent.insert(AUTHORIZATION, "AWS4 Credential=KEY/s3".parse().expect("valid"));
        sent.insert("x-amz-security-token", "t+ken".parse().expect("valid"));
        let xml = r#"<?xml version="1.0"?><!-- <Code>No</Code> --><Error><Code xmlns="s3"> AccessDenied </Code>
            <Message>&lt;t&#43;ken&gt; &amp; &apos;KEY&apos;</Message></Error>"#;

        let refusal = Refusal::new(StatusCode::FORBIDDEN, xml, &sent);

        assert_eq!((refusal.code.as_str(), refusal.message.as_str()), ("AccessDenied", "<***> & '***'"));
    }

    #[test]
    fn other_bodies_have_no_element() {
        for body in ["", "Bad Gateway", "<html><br></html>", "<Code/>", "<Code></Code>", "<Code>NoSuchKey"] {
            assert_eq!(element(body, "Code"), None, "{body}");
        }
    }
}
