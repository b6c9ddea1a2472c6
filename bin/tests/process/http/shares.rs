//! Fairness between callers of the HTTP port.

use std::fs::File;
use std::process::{Child, Stdio};

use graven_test_support::isolated;

use super::access::Secured;
use super::has_curl;
use crate::common::wait_for;

/// Slow uploads, which are aborted when this is dropped.
struct Uploads(Vec<Child>);

impl Drop for Uploads {
    fn drop(&mut self) {
        for curl in &mut self.0 {
            let _ = curl.kill();
            let _ = curl.wait();
        }
    }
}

#[test]
fn a_caller_with_many_requests_in_flight_does_not_keep_another_one_waiting() {
    if !has_curl() {
        return;
    }
    let cluster = Secured::start();
    let [greedy, other] = ["greedy", "other"].map(|name| {
        let token = cluster.graven(&["certs", "token", name, "--role", "append"]).expect(0).text();
        format!("authorization: Bearer {}", token.trim())
    });
    let (body, ca) = (cluster.path("body"), cluster.path("ca.crt"));
    // The largest body of a request. The node has memory for four of them.
    File::create(&body).and_then(|file| file.set_len(16 << 20)).expect("a file");
    // Covers the leader and both followers.
    for node in 1..=3 {
        wait_for("the node to accept the token", || {
            (cluster.curl(node, &["-H", &other, "-d", "x"]).status == 200).then_some(())
        });
        let url = format!("https://127.0.0.1:{}/v1/log", cluster.base_port + 10 * (node - 1) + 2);
        let log = |number: i32| cluster.path(&format!("upload-{node}-{number}"));
        let upload = |number| {
            let mut curl = isolated("curl");
            curl.args(["-sv", "--http1.1", "--limit-rate", "200k", "--expect100-timeout", "60", &url, "-H", &greedy]);
            curl.args(["-H", "content-type: application/x-ndjson", "-H", "expect: 100-continue", "--cacert"]).arg(&ca);
            curl.arg("--data-binary").arg(format!("@{}", body.display())).stdout(Stdio::null());
            curl.stderr(File::create(log(number)).expect("a file")).spawn().expect("curl starts")
        };
        let _uploads = Uploads((0..8).map(upload).collect());
        let is_received =
            |number: &i32| std::fs::read_to_string(log(*number)).is_ok_and(|log| log.contains("100 Continue"));
        wait_for("three uploads in progress", || ((0..8).filter(is_received).count() >= 3).then_some(()));
        cluster.curl(node, &["-H", &other, "-d", "x"]).expect(200);
    }
}
