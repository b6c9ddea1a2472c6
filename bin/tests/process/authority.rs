//! Replacing the certificate authority of a running cluster.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use graven_net::tls::{Authority, Role};
use serde_json::json;

use crate::common::{Dev, Done, PATIENCE, client_command, finish, run, wait_for, wait_for_exit};
use crate::load::{Load, is_whole};
use crate::member::new_node;
use crate::work::Running;

fn certs(dev: &Dev, args: &[&str]) -> Done {
    run([&["--json", "certs"], args, &["--dir", dev.dir.to_str().expect("UTF-8")]].concat())
}

/// Copies the published `ca.crt` into these subdirectories, as an operator does between hosts.
fn distribute(dev: &Dev, homes: &[&str]) {
    for home in homes {
        std::fs::copy(dev.dir.join("ca.crt"), dev.dir.join(home).join("ca.crt")).expect("copied");
    }
}

/// Issues a client's files, and returns its `client.toml`.
fn new_client(dev: &Dev, name: &str) -> PathBuf {
    certs(dev, &["client", name, "--role", "admin"]).expect(0);
    dev.dir.join(format!("client-{name}/client.toml"))
}

fn as_client(file: &Path, args: &[&str]) -> Done {
    finish(&mut client_command(file, args), b"")
}

#[test]
fn the_authority_is_replaced_while_one_node_is_down_and_another_joins() {
    let mut dev = Dev::start(3, &[]);
    dev.run(&["certs", "token", "deploy", "--role", "read"]).expect(0);
    let receipt = dev.run_with(&["append", "--receipt"], b"0\n").expect(0).text();
    let old = new_client(&dev, "old");
    dev.kill("n3");

    certs(&dev, &["authority", "--switch"]).expect(4);
    certs(&dev, &["authority", "--renew"]).expect(0);
    distribute(&dev, &["n1", "client-old"]);
    assert_eq!(certs(&dev, &["authority", "--switch"]).expect(4).error()["details"]["members"], json!(["n2"]));
    distribute(&dev, &["n2", "n3"]);
    let n4 = new_node(&mut dev, "n4");
    dev.run(&["member", "add", "n4", "--address", &n4]).expect(0);
    certs(&dev, &["authority", "--switch"]).expect(0);
    for node in ["n1", "n2", "n3", "n4"] {
        certs(&dev, &["node", node, "--address", "127.0.0.1"]).expect(0);
    }
    let mut reader = client_command(&old, &["read", "--follow"]);
    let mut reader = Running(reader.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    let mut lines = BufReader::new(reader.0.stdout.take().expect("piped")).lines();
    assert_eq!(lines.next().and_then(Result::ok).as_deref(), Some("0"));
    let users = certs(&dev, &["authority", "--retire"]).expect(4).error()["details"]["users"].to_string();
    assert!(users.contains("old") && users.contains("node n3") && !users.contains("node n1"), "{users}");
    wait_for("the reader's connection to be counted", || {
        let status = dev.status();
        status["nodes"]
            .as_array()?
            .iter()
            .any(|node| node["old_authority_connections"].as_u64() > Some(0))
            .then_some(())
    });

    let retired = certs(&dev, &["authority", "--retire", "--force"]).expect(0).text();
    assert!(retired.contains("deploy (read)"), "{retired}");
    distribute(&dev, &["n1", "n2", "n3", "n4"]);
    assert!(!wait_for_exit(&mut reader.0, PATIENCE).success(), "an open connection ends with its authority");
    wait_for("the old certificate to be refused", || (as_client(&old, &["read"]).code() == 5).then_some(()));
    dev.start_node("n3");
    let new = new_client(&dev, "new");
    wait_for("n3 to serve", || {
        (as_client(&new, &["read", "--node", "n3", "--linearizable"]).code() == 0).then_some(())
    });
    as_client(&new, &["verify", &receipt]).expect(0);
    // With a byte order mark, as editors save it.
    finish(&mut client_command(&new, &["verify", "-"]), format!("\u{feff}{receipt}\r\n").as_bytes()).expect(0);
    wait_for("events for both changes of n1's ca.crt", || {
        (as_client(&new, &["audit"]).text().matches("n1 trusts").count() == 2).then_some(())
    });
}

#[test]
fn a_running_writer_follows_a_switch_and_its_cancellation() {
    let dev = Dev::start(3, &[]);
    let (nodes, load) = (["n1", "n2", "n3"], Load::start(&dev));
    let reissue = || nodes.map(|node| certs(&dev, &["node", node, "--address", "127.0.0.1"]).expect(0));
    certs(&dev, &["authority", "--renew"]).expect(0);
    distribute(&dev, &nodes);
    certs(&dev, &["authority", "--switch"]).expect(0);
    reissue();
    let first = certs(&dev, &["authority", "--cancel"]).expect(0).text();
    assert!(first.contains("\"renewed\""), "nodes still have certificates of the second: {first}");
    reissue();
    assert!(certs(&dev, &["authority", "--cancel"]).expect(0).text().contains("\"cancelled\""));
    distribute(&dev, &nodes);
    let lines = load.end();
    is_whole(&dev, "n1", lines);
}

#[test]
fn files_that_the_next_start_would_refuse_are_reported() {
    let dev = Dev::start(1, &[]);
    std::fs::write(dev.dir.join("n1/node.key"), "not a key").expect("written");
    wait_for("the doctor's finding", || dev.run(&["doctor"]).text().contains("node.key").then_some(()));
    assert!(dev.status()["nodes"][0].to_string().contains("node.key"));
}

#[test]
fn a_renewed_client_keeps_its_role_and_its_restriction() {
    let dev = Dev::start(1, &[]);
    certs(&dev, &["client", "shop", "--role", "append", "--only", "shop/"]).expect(0);
    let certificate = || std::fs::read(dev.dir.join("client-shop/client.crt")).expect("a certificate");
    let before = certificate();

    certs(&dev, &["renew", "shop"]).expect(0);

    assert_ne!(certificate(), before);
    let file = dev.dir.join("client-shop/client.toml");
    as_client(&file, &["key", "put", "shop/open", "1"]).expect(0);
    as_client(&file, &["key", "put", "bank/open", "1"]).expect(5);
    let refused = as_client(&file, &["append", "--stream", "bank/orders"]).expect(5);
    assert!(refused.stderr.contains(r#"may not append to "bank/orders""#), "{}", refused.stderr);

    new_client(&dev, "n1");
    let cluster = Authority::load(dev.dir.join("ca")).expect("an authority").cluster();
    let forged = Authority::create(cluster).and_then(|forger| forger.issue_client("shop", Role::Admin));
    std::fs::write(dev.dir.join("client-shop/client.crt"), forged.expect("issued").certificate_pem).expect("written");
    for name in ["shop", "n1", "nobody", "../n1"] {
        certs(&dev, &["renew", name]).expect(2);
    }
}
