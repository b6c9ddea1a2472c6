//! Zero-copy access to the elements and fields of a JSON document, preserving their source text.
//!
//! This replaces `serde_json`'s `RawValue`, which rejects valid objects whose first key is
//! `$serde_json::private::RawValue`.

use serde::de::{Error as _, IgnoredAny};

/// One valid JSON value, without white space around it.
#[derive(Debug, Clone, Copy)]
pub struct JsonText<'a>(&'a str);

impl<'a> JsonText<'a> {
    /// # Errors
    /// If `json` is not one JSON value in UTF-8.
    pub fn parse(json: &'a [u8]) -> serde_json::Result<JsonText<'a>> {
        let text = str::from_utf8(json).map_err(serde_json::Error::custom)?;
        serde_json::from_str::<IgnoredAny>(text)?;
        Ok(JsonText(text.trim_ascii()))
    }

    pub fn as_str(self) -> &'a str {
        self.0
    }

    /// The elements of an array, or `None` for any other value.
    pub fn elements(self) -> Option<impl Iterator<Item = JsonText<'a>>> {
        self.0.strip_prefix('[').map(values)
    }

    /// Looks up a field of an object. If the name is repeated, the last field wins.
    pub fn field(self, name: &str) -> Option<JsonText<'a>> {
        let mut parts = values(self.0.strip_prefix('{')?);
        let fields = std::iter::from_fn(|| parts.next().zip(parts.next()));
        let is_named = |text| serde_json::from_str::<String>(text).is_ok_and(|found| found == name);
        fields.filter(|(found, _)| is_named(found.0)).map(|(_, value)| value).last()
    }
}

/// Iterates over the children of a validated array or object. `rest` is its text after the opening
/// bracket. For an object, keys and values alternate.
fn values(mut rest: &str) -> impl Iterator<Item = JsonText<'_>> {
    std::iter::from_fn(move || {
        let text = rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        if text.starts_with([']', '}']) {
            return None;
        }

        let mut parser = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        parser.next()?.expect("a part of valid JSON is valid");
        let value;
        (value, rest) = text.split_at(parser.byte_offset());
        Some(JsonText(value))
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Object keys: the JSON literal, and its decoded text.
    const NAMES: [(&str, &str); 5] = [
        (r#""$serde_json::private::RawValue""#, "$serde_json::private::RawValue"),
        (r#""""#, ""),
        (r#""ä""#, "ä"),
        (r#""\u00e4""#, "ä"),
        (r#""]\":,}""#, "]\":,}"),
    ];
    const SCALARS: [&str; 7] = ["null", "true", "0", "-1.50", "1e999", r#""\ud800""#, r#"" ,[\\""#];

    fn spaced(random: &mut StdRng, text: &str) -> String {
        let mut space = || ["", "", " ", "\t\r\n"].choose(random).expect("some");
        format!("{}{text}{}", space(), space())
    }

    /// Returns a random value. Checks that it and each value within it are split into their parts.
    fn checked_value(random: &mut StdRng, depth: u32) -> String {
        if depth == 0 || random.random_bool(0.3) {
            return (*SCALARS.choose(random).expect("some")).to_owned();
        }

        let mut fields = Vec::new();
        for _ in 0..random.random_range(0..4) {
            fields.push((*NAMES.choose(random).expect("some"), checked_value(random, depth - 1)));
        }

        let is_array = random.random_bool(0.5);
        let write = |((name, _), value): &((&str, &str), String)| {
            let value = spaced(random, value);
            if is_array { value } else { format!("{}:{value}", spaced(random, name)) }
        };
        let inside = fields.iter().map(write).collect::<Vec<_>>().join(",");
        let inside = spaced(random, &inside);
        let text = if is_array { format!("[{inside}]") } else { format!("{{{inside}}}") };

        let written = spaced(random, &text);
        let json = JsonText::parse(written.as_bytes()).expect(&text);
        assert_eq!(json.as_str(), text);

        let elements = json.elements().map(|elements| elements.map(JsonText::as_str).collect::<Vec<_>>());
        assert_eq!(elements, is_array.then(|| fields.iter().map(|(_, value)| value.as_str()).collect()), "{text}");
        for (_, name) in NAMES {
            let last = fields.iter().rfind(|((_, found), _)| !is_array && *found == name);
            assert_eq!(json.field(name).map(JsonText::as_str), last.map(|(_, value)| value.as_str()), "{text}");
        }
        text
    }

    #[test]
    fn random_values_are_split_into_their_parts_as_written() {
        let seed = rand::random();
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..500 {
            checked_value(&mut random, 4);
        }
    }
}
