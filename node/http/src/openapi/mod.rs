//! `GET /v1/openapi.json`: the OpenAPI description of all routes.
//!
//! The source files, `openapi.json` and `openapi.components.json`, use two abbreviations. The
//! string `#KIND/NAME` is a reference to a component. `errors` in an operation lists the statuses
//! that the operation can return besides [`COMMON_ERRORS`].

use std::sync::LazyLock;

use hyper::Response;
use serde_json::{Value, json};

use super::body::{Body, full, typed};

const COMMON_ERRORS: [&str; 6] = ["400", "401", "403", "429", "503", "default"];

pub(crate) fn answer() -> Response<Body> {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
        let parse = |text| serde_json::from_str::<Value>(text).unwrap_or_default();
        let mut document = parse(include_str!("openapi.json"));
        document["components"] = parse(include_str!("openapi.components.json"));
        expand(&mut document);
        format!("{document:#}\n")
    });
    typed("application/json", full(DOCUMENT.as_str()))
}

fn expand(part: &mut Value) {
    match part {
        Value::String(text) if text.starts_with('#') => *part = json!({"$ref": text.replacen('#', "#/components/", 1)}),
        Value::Array(items) => items.iter_mut().for_each(expand),
        Value::Object(fields) => {
            if let Some(Value::Array(errors)) = fields.remove("errors") {
                for status in errors.iter().map(Value::to_string).chain(COMMON_ERRORS.map(str::to_owned)) {
                    fields["responses"][&status] = format!("#responses/{status}").into();
                }
            }
            fields.values_mut().for_each(expand);
        }
        _ => {}
    }
}
