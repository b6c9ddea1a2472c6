//! Ranges of records in commands and URLs: `graven read --from -3`, `GET /v1/log?from=@-1h`.

use graven_net::wall_clock;
use graven_protocol::streams::StreamStart;
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    Start,
    End,
    /// A log offset or a stream offset, depending on what is read.
    Offset(u64),
    Last(u64),
    Time(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    End,
    /// A log offset or a stream offset, depending on what is read.
    Offset(u64),
    Time(u64),
}

impl From {
    pub fn in_stream(self) -> StreamStart {
        match self {
            From::Start => StreamStart::Beginning,
            From::End => StreamStart::End,
            From::Last(count) => StreamStart::Last(count),
            From::Time(ms) => StreamStart::Time(ms),
            From::Offset(offset) => StreamStart::Offset(offset),
        }
    }
}

pub fn parse_from(text: &str) -> Result<From, String> {
    let wrong = || format!("{text:?} is not start, end, OFFSET, -N or @TIME");
    if let Some(time) = text.strip_prefix('@') {
        return parse_time(time).map(From::Time);
    }
    if let Some(last) = text.strip_prefix('-') {
        return parse_number(last).map(From::Last).ok_or_else(wrong);
    }
    match text {
        "start" => Ok(From::Start),
        "end" => Ok(From::End),
        _ => parse_number(text).map(From::Offset).ok_or_else(wrong),
    }
}

pub fn parse_until(text: &str) -> Result<Until, String> {
    if let Some(time) = text.strip_prefix('@') {
        return parse_time(time).map(Until::Time);
    }
    match text {
        "end" => Ok(Until::End),
        _ => parse_number(text).map(Until::Offset).ok_or_else(|| format!("{text:?} is not end, OFFSET or @TIME")),
    }
}

fn parse_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.bytes().all(|b| b.is_ascii_digit()))
}

/// Parses either an RFC 3339 time with optional seconds, or a relative time in the past such as
/// `-5m`. Returns milliseconds since 1970, rounded up, so that no earlier record is included.
pub fn parse_time(text: &str) -> Result<u64, String> {
    if let Some(ago) = text.strip_prefix('-') {
        let ago = crate::config::parse_duration(ago).map_err(|why| format!("{why}; an hour ago is @-1h"))?;
        return Ok(wall_clock::now_ms().saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)));
    }
    // RFC 9557 allows a time zone name after the UTC offset. The name is ignored, and only the UTC
    // offset is used.
    let plain = text.strip_suffix(']').and_then(|text| text.split_once('[')).map_or(text, |(time, _zone)| time);
    let mut iso = plain.to_ascii_uppercase();
    if !iso.contains('T') {
        iso = iso.replacen(' ', "T", 1);
    }
    // URL decoding turns the `+` of a UTC offset such as `+01:00` into a space, so restore the `+`.
    let iso = iso.replacen(' ', "+", 1);
    let time = OffsetDateTime::parse(&iso, &Iso8601::PARSING).map_err(|_| {
        format!("@{text} is not a time; write it as @2026-01-31T12:00:00Z, with Z or an offset, or as @-1h")
    })?;
    let ms = (time.unix_timestamp_nanos() + 999_999).div_euclid(1_000_000);
    Ok(u64::try_from(ms).unwrap_or(0))
}

/// Parses the due time of a scheduled append. The format is that of [`parse_time`], with an
/// optional `@` in front.
pub fn parse_due_time(text: &str) -> Result<u64, String> {
    parse_time(text.strip_prefix('@').unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_zone_and_are_rounded_up_to_milliseconds() {
        for text in [
            "2026-01-31T12:00:00Z",
            "2026-01-31t13:00:00+01:00",
            "2026-01-31T13:00:00+01:00[Europe/Berlin]",
            "2026-01-31 12:00Z",
            "2026-01-31T13:00:00 01:00",
            "2026-01-31 13:00:00 01:00",
            "2026-01-31T11:59:59.9991Z",
        ] {
            assert_eq!(parse_time(text), Ok(1_769_860_800_000), "{text}");
        }
        for wrong in
            ["2026-01-31T12:00:00", "2026-01-31", "noon", "", "-", "-1", "-1y", "--1h", "1h", "2026-01-31T12:00 Z"]
        {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_time_ago_is_counted_from_now() {
        let before = wall_clock::now_ms();
        let (Ok(From::Time(from)), Ok(Until::Time(until))) = (parse_from("@-1h"), parse_until("@-5m")) else {
            panic!("both are times");
        };
        let passed = wall_clock::now_ms() - before;
        assert!((before - 3_600_000..=before - 3_600_000 + passed).contains(&from), "{from}");
        assert!((before - 300_000..=before - 300_000 + passed).contains(&until), "{until}");
        assert_eq!(parse_from("@-99999999d"), Ok(From::Time(0)));
    }
}
