//! `/v1/openapi.json` is complete: it is compared with the port's source and with a running node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{curl, has_curl};
use crate::common::Dev;

/// The code of a file, or of all files of a directory, without comments and unit tests.
fn source(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path).expect("a directory").map(|entry| source(&entry.expect("a file").path())).collect();
    }
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    let text = if is_rust { fs::read_to_string(path).expect("readable") } else { String::new() };
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]").map(str::trim);
    lines.filter(|line| !line.starts_with("//")).collect()
}

/// The string literals in `code` that follow one of `leads`, which end with the opening quote.
fn literals<'a>(code: &'a str, leads: &[&str]) -> BTreeSet<&'a str> {
    let rests = leads.iter().flat_map(|lead| code.split(lead).skip(1));
    rests.filter_map(|rest| Some(rest.split_once('"')?.0)).collect()
}

/// The names of all query parameters in a part of the document.
fn parameters(part: &Value) -> BTreeSet<&str> {
    match part {
        Value::Object(fields) if part["in"] == "query" => fields["name"].as_str().into_iter().collect(),
        Value::Object(fields) => fields.values().flat_map(parameters).collect(),
        Value::Array(items) => items.iter().flat_map(parameters).collect(),
        _ => BTreeSet::new(),
    }
}

fn compare_with_the_source(document: &Value) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let code = source(&root.join("node/http/src"));
    let paths: Vec<&String> = document["paths"].as_object().expect("paths").keys().collect();
    // A route that ends with a slash is followed by a name.
    let routes = literals(&code, &["\"/"]).into_iter().filter(|it| !it.contains(' ') && !it.starts_with("proc/"));
    for route in routes.filter(|rest| *rest != "v1/").map(|rest| format!("/{rest}")) {
        let is_route = |path: &&String| **path == route || path.starts_with(&format!("{route}{{"));
        assert!(paths.iter().any(is_route), "openapi.json lacks the route {route}");
    }
    let work = source(&root.join("node/http/src/work/mod.rs"));
    let actions: Vec<_> = work.split("\" => Report::").filter_map(|before| before.rsplit('"').next()).collect();
    assert!(actions.contains(&"ack"), "the test no longer finds the reports on work");
    for action in &actions[..actions.len() - 1] {
        assert!(paths.contains(&&format!("/v1/work/{{cursor}}/{action}")), "openapi.json lacks the report {action}");
    }

    let readers = [".take(\"", ".number(\"", ".parsed(\"", ".size(\"", "query, \"", "with_bytes(parts, \""];
    // `number` also reads the details of errors.
    let code = code.replace("failure.number(", "");
    let mut read = literals(&code, &readers);
    read.extend(["lastEventId", "verbose"]);
    assert_eq!(parameters(document), read, "the parameters in openapi.json, and those in the source");

    let failures = source(&root.join("protocol/src/failure.rs"));
    let names = failures.split("fn as_str").nth(1).and_then(|rest| rest.split('}').next()).expect("the codes");
    let codes = document.pointer("/components/schemas/Error/properties/error/properties/code/enum");
    let codes: BTreeSet<_> = codes.and_then(Value::as_array).expect("codes").iter().filter_map(Value::as_str).collect();
    assert_eq!(codes, literals(names, &["=> \""]), "the error codes in openapi.json, and those in the source");
}

#[test]
fn the_document_has_every_route_method_parameter_and_error_code() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let document = curl(&[&dev.url(1, "/v1/openapi.json")]).expect(200).json();
    compare_with_the_source(&document);
    for (path, item) in document["paths"].as_object().expect("paths") {
        let query = if path.starts_with("/v1/cursors/") { "?stream=s" } else { "" };
        let example = path.replace("{name}", "s").replace("{cursor}", "c").replace("{id}", "1") + query;
        let head = curl(&["-X", "PATCH", &dev.url(1, &example)]).expect(405).head.to_lowercase();
        let allowed = head.lines().find_map(|line| line.strip_prefix("allow: ")).expect("the header Allow");
        let allowed: BTreeSet<_> = allowed.trim().split(", ").filter(|method| *method != "head").collect();
        let described = ["get", "put", "post", "delete", "patch"].into_iter().filter(|it| item.get(it).is_some());
        assert_eq!(described.collect::<BTreeSet<_>>(), allowed, "the methods of {path}");
    }
}
