//! Error responses: a status, and the same JSON object that commands print with `--json`.

use graven_net::server::{ErrorCode, Failure, Outcome};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::body::{Body, full};

#[derive(Debug)]
pub(crate) struct HttpError {
    status: StatusCode,
    code: &'static str,
    failure: Failure,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> HttpError {
        let status = match failure.code {
            ErrorCode::Usage | ErrorCode::Config | ErrorCode::OutOfRange => StatusCode::BAD_REQUEST,
            ErrorCode::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::SessionExpired | ErrorCode::Closed => {
                StatusCode::CONFLICT
            }
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Trimmed => StatusCode::GONE,
            ErrorCode::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorCode::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
            // Damaged data maps to 503, because a retry at another node finds an intact copy.
            ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Damaged => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let error = HttpError { status, code: failure.code.as_str(), failure, headers: Vec::new() };
        if status == StatusCode::UNAUTHORIZED {
            // The `Basic` scheme makes browsers prompt for a password. The user enters the access
            // token as the password.
            return error.with(WWW_AUTHENTICATE, "Bearer").with(WWW_AUTHENTICATE, "Basic realm=\"graven\"");
        }
        error
    }
}

impl HttpError {
    /// A 400 error, for a request that is invalid regardless of the cluster's state.
    pub(crate) fn usage(message: impl Into<String>) -> HttpError {
        Failure::refused(ErrorCode::Usage, message).into()
    }

    pub(crate) fn starting() -> HttpError {
        let message = "the node is starting, and reads or repairs its log; ask another node";
        Failure::refused(ErrorCode::Unavailable, message).into()
    }

    pub(crate) fn not_found(path: &str) -> HttpError {
        let message = format!("there is nothing at {path}; / shows the state of the cluster, /v1/log its records");
        HttpError { status: StatusCode::NOT_FOUND, code: "not_found", ..HttpError::usage(message) }
    }

    pub(crate) fn no_key(key: &str) -> HttpError {
        let error = HttpError::usage(format!("there is no key {key:?}"));
        HttpError { status: StatusCode::NOT_FOUND, code: "not_found", ..error }
    }

    /// The error for a failed `If-Match` or `If-None-Match` precondition. Revision 0 means that the
    /// key does not exist.
    pub(crate) fn precondition(key: &str, revision: u64) -> HttpError {
        let state = if revision == 0 { "does not exist".to_owned() } else { format!("is at revision {revision}") };
        let message = format!("the key {key:?} {state}, so the precondition of the request failed");
        let failure = Failure::refused(ErrorCode::Conflict, message).with("revision", revision);
        HttpError::from(failure).status(StatusCode::PRECONDITION_FAILED)
    }

    pub(crate) fn not_held(name: &str) -> HttpError {
        let error = HttpError::usage(format!("{name:?} is not held"));
        HttpError { status: StatusCode::NOT_FOUND, code: "not_found", ..error }
    }

    /// The error for a path that exists, but does not support the request's method.
    pub(crate) fn method(allowed: &'static str) -> HttpError {
        let error = HttpError::usage(format!("this path supports only {allowed}"));
        HttpError { status: StatusCode::METHOD_NOT_ALLOWED, ..error }.with(ALLOW, allowed)
    }

    /// The error for a request that exceeds a limit. The caller may retry after `seconds`.
    pub(crate) fn too_many(message: impl Into<String>, seconds: u32) -> HttpError {
        let error = HttpError::from(Failure::refused(ErrorCode::Unavailable, message));
        let seconds = HeaderValue::from(seconds);
        let mut error = HttpError { status: StatusCode::TOO_MANY_REQUESTS, ..error };
        error.headers.push((RETRY_AFTER, seconds));
        error
    }

    pub(crate) fn status(self, status: StatusCode) -> HttpError {
        HttpError { status, ..self }
    }

    pub(crate) fn with_headers(mut self, headers: impl IntoIterator<Item = (HeaderName, HeaderValue)>) -> HttpError {
        self.headers.extend(headers);
        self
    }

    fn with(mut self, name: HeaderName, value: &'static str) -> HttpError {
        self.headers.push((name, HeaderValue::from_static(value)));
        self
    }

    /// Marks this error as having occurred after part of the request succeeded. `stored` describes
    /// the part that was acknowledged.
    pub(crate) fn after(mut self, stored: &str) -> HttpError {
        self.failure.outcome = Outcome::Unknown;
        self.failure.message = format!("{}; {stored}", self.failure.message);
        self
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.failure.outcome == Outcome::Refused
    }

    pub(crate) fn is_conflict(&self) -> bool {
        self.failure.code == ErrorCode::Conflict
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.failure.code == ErrorCode::NotFound
    }

    pub(crate) fn is_trimmed(&self) -> bool {
        self.failure.code == ErrorCode::Trimmed
    }

    /// The error as one line of JSON, in the format that the CLI prints with `--json`.
    pub(crate) fn to_json(&self) -> String {
        let outcome = match self.failure.outcome {
            Outcome::Refused => "refused",
            Outcome::Unknown => "unknown",
        };
        let message = &self.failure.message;
        let details = self.failure.json_details();
        let error = json!({"code": self.code, "message": message, "outcome": outcome, "details": details});
        format!("{}\n", json!({"error": error}))
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let mut response = Response::new(full(self.to_json()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for (name, value) in self.headers {
            headers.append(name, value);
        }
        response
    }
}
