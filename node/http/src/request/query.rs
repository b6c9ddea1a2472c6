//! Request parameters, from the query of the URL (`?from=-3&live=sse`) or a form in the body.

use graven_node::handle::Admitted;
use graven_node::render::Preview;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;

use super::headers::media_type;
use crate::HttpPort;
use crate::body::BodyLimit;
use crate::errors::HttpError;

/// The request's parameters that its handler has not consumed yet.
#[derive(Debug)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn of(parts: &Parts) -> Result<Query, HttpError> {
        parse_pairs(parts.uri.query().unwrap_or_default()).map(Query)
    }

    /// Like [`Query::of`], but returns the parameter `name` separately, as bytes that need not be
    /// UTF-8.
    pub(crate) fn with_bytes(parts: &Parts, name: &str) -> Result<(Query, Option<Vec<u8>>), HttpError> {
        let mut pairs: Vec<&str> = parts.uri.query().unwrap_or_default().split('&').collect();
        let found = pairs.iter().position(|pair| pair.split('=').next() == Some(name));
        let mut value = None;
        if let Some(at) = found {
            let encoded = pairs.remove(at).get(name.len() + 1..).unwrap_or_default().replace('+', " ");
            value = Some(percent_decode_str(&encoded).collect());
        }
        Ok((Query(parse_pairs(&pairs.join("&"))?), value))
    }

    /// Adds the parameters of a form in the body, as `curl -d ttl=1m` sends them.
    ///
    /// # Errors
    /// The body is not a form.
    pub(crate) async fn add_form(
        &mut self,
        port: &HttpPort,
        by: &Admitted,
        parts: &Parts,
        body: &mut Option<Incoming>,
    ) -> Result<(), HttpError> {
        if body.as_ref().is_none_or(hyper::body::Body::is_end_stream) {
            return Ok(());
        }
        let received = port.bodies.receive(by, parts, body, FORM_LIMIT).await?;
        if received.bytes.is_empty() {
            return Ok(());
        }
        if media_type(parts) != "application/x-www-form-urlencoded" {
            return Err(HttpError::usage("this request takes only parameters, in the URL or as a form in the body"));
        }
        let form = std::str::from_utf8(&received.bytes).map_err(|_| not_utf8())?;
        self.0.extend(parse_pairs(form)?);
        Ok(())
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        let at = self.0.iter().position(|(found, _)| found == name)?;
        Some(self.0.remove(at).1)
    }

    /// Removes a parameter and parses its value. An error from `parse` becomes part of the HTTP
    /// error message.
    pub(crate) fn parsed<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, HttpError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        parse(&value).map(Some).map_err(|why| HttpError::usage(format!("the parameter {name}: {why}")))
    }

    pub(crate) fn number(&mut self, name: &str) -> Result<Option<u64>, HttpError> {
        self.parsed(name, |text| text.parse().map_err(|_| format!("{text:?} is not a number")))
    }

    pub(crate) fn partition(&mut self) -> Result<Option<u32>, HttpError> {
        self.parsed("partition", |text| text.parse().map_err(|_| format!("{text:?} is not a number")))
    }

    /// Removes and parses the parameter `preview`. If the parameter is missing, records and values
    /// are not shortened.
    pub(crate) fn preview(&mut self) -> Result<Preview, HttpError> {
        Ok(self.size("preview")?.map_or(Preview::WHOLE, Preview))
    }

    /// Removes and parses the parameters `prefix`, `after` and `count`.
    pub(crate) fn selection(&mut self) -> Result<Selection, HttpError> {
        let prefix = self.take("prefix").unwrap_or_default();
        let after = self.take("after").unwrap_or_default();
        Ok(Selection { prefix, after, count: self.size("count")?.unwrap_or(usize::MAX) })
    }

    fn size(&mut self, name: &str) -> Result<Option<usize>, HttpError> {
        Ok(self.number(name)?.map(|number| usize::try_from(number).unwrap_or(usize::MAX)))
    }

    /// Refuses the request if any parameter was not consumed. If a parameter were silently ignored,
    /// the client would believe that the parameter took effect.
    pub(crate) fn finish(self) -> Result<(), HttpError> {
        match self.0.first() {
            None => Ok(()),
            Some((name, _)) => {
                Err(HttpError::usage(format!("the parameter {name:?} is unknown on this path, or occurs twice")))
            }
        }
    }
}

/// The requested part of a list of streams, keys or locks: the first `count` names that begin with
/// `prefix` and sort after `after`.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) prefix: String,
    pub(crate) after: String,
    pub(crate) count: usize,
}

/// Size limit for parameters sent as a form in the body; the same as for parameters in the URL.
const FORM_LIMIT: BodyLimit = BodyLimit { bytes: 64 << 10, of: "a form may have" };

/// Parses `name=value&..`. A space is written as `+` or `%20`, a plus as `%2B`.
fn parse_pairs(text: &str) -> Result<Vec<(String, String)>, HttpError> {
    let decode = |part: &str| {
        let part = part.replace('+', " ");
        percent_decode_str(&part).decode_utf8().map(String::from)
    };
    let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Ok((decode(name)?, decode(value)?))
    });
    pairs.collect::<Result<_, std::str::Utf8Error>>().map_err(|_| not_utf8())
}

/// Percent-decodes a name taken from the path of a URL.
pub(crate) fn path_name(text: &str) -> Result<String, HttpError> {
    percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| HttpError::usage("the name is not UTF-8"))
}

fn not_utf8() -> HttpError {
    HttpError::usage("a parameter is not UTF-8")
}

#[cfg(test)]
mod tests {
    use graven_node::render::range::{From, parse_from};

    use super::*;

    fn query(text: &str) -> Result<Query, HttpError> {
        Query::of(&hyper::Request::get(format!("/v1/log?{text}")).body(()).expect("a request").into_parts().0)
    }

    #[test]
    fn parameters_are_decoded_and_none_is_ignored() {
        let mut some = query("stream=web+shop%2B1&a%26b=%C3%A4&count=7").expect("good");
        assert_eq!(some.take("stream").as_deref(), Some("web shop+1"));
        assert_eq!(some.take("a&b").as_deref(), Some("ä"));
        assert_eq!(some.take("until"), None);
        assert_eq!(some.number("count").expect("a number"), Some(7));
        some.finish().expect("all were taken");
        assert!(query("count=x").expect("good").number("count").is_err());
        let mut twice = query("count=7&count=8").expect("good");
        twice.number("count").expect("a number");
        assert!(twice.finish().is_err());
        assert!(query("a=%ff").is_err());
    }

    #[test]
    fn the_plus_in_a_time_may_be_encoded_or_not() {
        for time in ["2026-01-31T13:00:00+01:00", "2026-01-31T13:00:00%2B01:00", "2026-01-31+13:00:00+01:00"] {
            let mut times = query(&format!("from=@{time}")).expect("good");
            let from = times.parsed("from", parse_from).expect("a time");
            assert_eq!(from, Some(From::Time(1_769_860_800_000)), "{time}");
        }
    }
}
