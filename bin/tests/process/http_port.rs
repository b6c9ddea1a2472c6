//! Appends and reads over HTTP, with a plain socket. The tests in `http` need curl.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::{Dev, PATIENCE, wait_for};

/// Sends a request to a node, again while the cluster is unavailable, and returns the JSON body.
fn request(dev: &Dev, node: u16, head: &str, body: &str) -> Value {
    let port = dev.base_port + 10 * node + 2;
    let response = wait_for("an available cluster", || {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        write!(socket, "{head}\r\nhost: localhost:{port}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
            .expect("sent");

        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        (!response.starts_with("HTTP/1.0 503")).then_some(response)
    });

    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    serde_json::from_str(body).expect(&response)
}

#[test]
fn a_record_that_is_posted_to_one_node_is_read_from_another() {
    let dev = Dev::start(3, &[]);

    for node in 0..3 {
        let text = format!("record {node}");
        let post = format!("POST /v1/log HTTP/1.0\r\nidempotency-key: {node}");
        assert_eq!(request(&dev, node, &post, &text)["first"], json!(node));

        let record = request(&dev, (node + 1) % 3, &format!("GET /v1/log?from={node} HTTP/1.0"), "");
        assert_eq!(record["text"], text);
    }
}
