//! Scopes, which restrict a certificate or token to certain streams, keys and locks.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::topics::split_partition;
use crate::work::dead_letter_source;

/// The names of the streams, keys, locks and elections that a restricted caller may use.
///
/// A prefix that ends with `/` covers all names that begin with it, and a final `*` is a wildcard
/// for the rest of a name. Any other prefix is a single name. A scope only takes rights away: the
/// caller's role still applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scope {
    /// Name prefixes of the streams, keys and locks that the caller may read and change.
    pub only: Vec<String>,
    /// Name prefixes of the streams, keys and locks that the caller may only read.
    pub read: Vec<String>,
    /// Names of the cursors that the caller may use in the streams listed in `read`. A name may end
    /// with `*`.
    pub cursors: Vec<String>,
}

/// The kind of access that a request needs to a stream, key or lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after their meaning")]
pub enum Access {
    Read,
    Write,
}

impl Scope {
    /// The scope of `--role monitor`: with [`Role::Read`](super::Role::Read), it gives metrics,
    /// health and status. Its only name is too long for a stream, key or lock, so it reaches no
    /// data, even at a node that takes it for an ordinary scope.
    #[must_use]
    pub fn monitor() -> Scope {
        Scope { read: vec![format!("{MONITOR_NAME:.<MONITOR_NAME_BYTES$}")], ..Scope::default() }
    }

    /// Whether this is [`Scope::monitor`].
    #[must_use]
    pub fn is_monitor(&self) -> bool {
        self.read.first().is_some_and(|name| name.len() == MONITOR_NAME_BYTES) && *self == Scope::monitor()
    }

    /// Checks the scope against its size limits, which keep it small enough to fit into a
    /// certificate.
    ///
    /// # Errors
    /// A sentence about the limit that is exceeded.
    pub fn check(&self) -> Result<(), String> {
        let items = || self.items().map(|(_, text)| text);
        if self.only.is_empty() && self.read.is_empty() {
            return Err("a restriction needs at least one prefix, with --only or --read".to_owned());
        }
        if let Some(wrong) = items().find(|text| text.is_empty() || text.chars().any(char::is_control)) {
            return Err(format!("the prefix {wrong:?} is empty or has control characters"));
        }
        if items().count() > ITEMS_MAX || items().map(str::len).sum::<usize>() > BYTES_MAX {
            return Err(format!(
                "a restriction has at most {ITEMS_MAX} prefixes and cursors, with {BYTES_MAX} bytes in all"
            ));
        }
        Ok(())
    }

    /// Whether the scope covers a key, lock or election.
    #[must_use]
    pub fn allows(&self, name: &str, access: Access) -> bool {
        let covers =
            |prefix: &String| if prefix.ends_with('/') { name.starts_with(prefix) } else { matches(prefix, name) };
        self.only.iter().any(covers) || (access == Access::Read && self.read.iter().any(covers))
    }

    /// Whether the scope may reach a stream, judging by the name alone. Access to `S` includes its
    /// partitions (`S/1`, `S/2`, ..) and their dead-letter streams, such as `S/failed`. Only a node
    /// knows whether a stream with such a name is one of those.
    #[must_use]
    pub fn allows_stream(&self, name: &str, access: Access) -> bool {
        let source = dead_letter_source(name).unwrap_or(name);
        [name, source, split_partition(source).0].into_iter().any(|name| self.allows(name, access))
    }

    /// Which access to a stream the caller needs in order to use its cursor `name`. Using a cursor
    /// normally needs `Write`. If the scope lists that cursor, `Read` is enough.
    #[must_use]
    pub fn access_for_cursor(&self, name: &str) -> Access {
        if self.cursors.iter().any(|given| matches(given, name)) { Access::Read } else { Access::Write }
    }

    /// The key prefixes to scan when a client with this scope lists the keys under `prefix`. The
    /// returned prefixes cover every key that the scope may read, are sorted, and do not overlap.
    #[must_use]
    pub fn ranges<'a>(&'a self, prefix: &'a str) -> Vec<&'a str> {
        let narrower = |own: &'a String| {
            let own = own.strip_suffix('*').unwrap_or(own);
            if own.starts_with(prefix) { Some(own) } else { prefix.starts_with(own).then_some(prefix) }
        };
        let mut ranges: Vec<&str> = self.only.iter().chain(&self.read).filter_map(narrower).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|later, earlier| later.starts_with(*earlier));
        ranges
    }

    fn items(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let lists = [("only", &self.only), ("read", &self.read), ("cursor", &self.cursors)];
        lists.into_iter().flat_map(|(option, list)| list.iter().map(move |text| (option, text.as_str())))
    }

    /// Encodes the scope as the query of a URI, such as `only=billing%2F&read=prices`.
    #[must_use]
    pub fn to_query(&self) -> String {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
        let pairs = self.items().map(|(option, text)| format!("{option}={}", utf8_percent_encode(text, ESCAPED)));
        pairs.collect::<Vec<_>>().join("&")
    }

    /// Decodes the output of [`Scope::to_query`]. Returns `None` for any other text, so that an
    /// unknown restriction from a later version is never silently ignored.
    #[must_use]
    pub fn from_query(query: &str) -> Option<Scope> {
        let mut scope = Scope::default();
        for pair in query.split('&') {
            let (option, escaped) = pair.split_once('=')?;
            let list = match option {
                "only" => &mut scope.only,
                "read" => &mut scope.read,
                "cursor" => &mut scope.cursors,
                _ => return None,
            };
            list.push(percent_decode_str(escaped).decode_utf8().ok()?.into_owned());
        }
        (scope.check().is_ok() && scope.to_query() == query).then_some(scope)
    }
}

/// Whether `name` matches `pattern`, which may end with the wildcard `*`.
fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start))
}

/// Formats the scope as command-line options of `graven certs`, and that of a monitor in words.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_monitor() {
            return f.write_str("metrics, health and status");
        }
        let options: Vec<_> = self.items().map(|(option, text)| format!("--{option} {text}")).collect();
        f.write_str(&options.join(" "))
    }
}

/// The start of the name in a monitor's scope. Dots fill it up to [`MONITOR_NAME_BYTES`].
const MONITOR_NAME: &str = "monitor";
/// One byte more than the longest name of a stream, key or lock. Credentials store the name, so the
/// value must not change.
const MONITOR_NAME_BYTES: usize = 513;
const ITEMS_MAX: usize = 32;
const BYTES_MAX: usize = 1024;
/// Upper bound of the length of [`Scope::to_query`].
pub const SCOPE_QUERY_BYTES_MAX: usize = 3 * BYTES_MAX + ITEMS_MAX * "&cursor=".len();

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(only: &[&str], read: &[&str]) -> Scope {
        let owned = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        Scope { only: owned(only), read: owned(read), cursors: Vec::new() }
    }

    #[test]
    fn a_prefix_without_a_slash_is_one_name_and_the_streams_derived_from_it() {
        let scope = scope(&["billing/", "orders"], &["prices"]);
        for name in ["billing/a", "billing/a/b", "orders", "orders/1", "orders/failed", "orders/12/failed"] {
            assert!(scope.allows_stream(name, Access::Write), "{name}");
        }
        for name in
            ["billing", "billing2/a", "orders2", "orders/a", "orders/0", "orders/1/2", "orders/failed/1", "prices"]
        {
            assert!(!scope.allows_stream(name, Access::Write), "{name}");
        }
        assert!(scope.allows("prices", Access::Read) && !scope.allows("orders/1", Access::Read));
    }

    #[test]
    fn only_a_final_star_stands_for_any_rest() {
        let scope = Scope { cursors: vec!["shop-*".into(), "a/".into()], ..scope(&["shop.*", "a*b", "c*/"], &["p*"]) };
        for name in ["shop.", "shop.orders", "shop.orders/3/failed", "a*b", "c*/d"] {
            assert!(scope.allows_stream(name, Access::Write), "{name}");
        }
        for name in ["shop", "shop/1", "shopping", "axb", "cx/d", "prices"] {
            assert!(!scope.allows_stream(name, Access::Write), "{name}");
        }
        assert!(scope.allows("prices", Access::Read));
        let needed = ["shop-eu", "shop", "a/b"].map(|cursor| scope.access_for_cursor(cursor));
        assert_eq!(needed, [Access::Read, Access::Write, Access::Write]);
        assert_eq!((scope.ranges("s"), scope.ranges("shop.o")), (vec!["shop."], vec!["shop.o"]));
        assert_eq!(Scope::from_query(&scope.to_query()), Some(scope));
    }

    #[test]
    fn ranges_do_not_overlap() {
        let scope = scope(&["b/", "a"], &["b/c/", "a/x"]);
        assert_eq!(
            (scope.ranges(""), scope.ranges("b/c/d"), scope.ranges("c")),
            (vec!["a", "b/"], vec!["b/c/d"], vec![])
        );
    }

    #[test]
    fn a_query_has_one_spelling_and_no_unknown_parts() {
        let scope = Scope { cursors: vec!["c".to_owned()], ..scope(&["ä &=%/"], &["x"]) };
        assert_eq!(Scope::from_query(&scope.to_query()), Some(scope));
        for query in ["", "only=", "only=a&deny=b", "only=a/", "only=%2f", "read=a&only=b", "cursor=c", "only=%F"] {
            assert_eq!(Scope::from_query(query), None, "{query}");
        }
    }
}
