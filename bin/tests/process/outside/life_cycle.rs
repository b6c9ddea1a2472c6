//! From `init` to `recover` under an outside authority, and the move of a running cluster to one.

use std::path::Path;

use graven_net::tls;
use graven_test_support::isolated;
use serde_json::json;

use super::company::{CURRENT, Company};
use super::{Site, has, read, reload, text, write};
use crate::bare_cluster::{Bare, SMALL_SEGMENTS};
use crate::common::{Done, client_command, finish, free_base_port, run, wait_for};
use crate::readme::blocks;

const MANUAL: &str = include_str!("../../../../docs/install/certificates.md");

fn certs(bare: &Bare, args: &[&str]) -> Done {
    run([&["--json", "certs"], args, &["--dir", text(&bare.dir)]].concat())
}

fn receipt(bare: &Bare) -> String {
    bare.run(&["append", "--receipt"], b"contract\n").expect(0).text()
}

#[test]
fn the_steps_for_openssl_work_as_printed() {
    if !has("openssl") {
        return;
    }
    let (_, section) = MANUAL.split_once("## An outside authority\n").expect("the section");
    let mut script = blocks(section.split("\n## ").next().expect("a section"), "sh").concat();
    let base_port = free_base_port(3);
    for node in 1..=3 {
        script = script.replace(&format!("log-{node}:5470"), &format!("127.0.0.1:{}", base_port + 10 * (node - 1)));
    }
    script =
        script.replace("graven init ", &format!("graven init --set {SMALL_SEGMENTS} ")).replace("log-1", "127.0.0.1");

    let temp = tempfile::tempdir().expect("a directory");
    let programs = Path::new(env!("CARGO_BIN_EXE_graven")).parent().expect("a directory");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    finish(isolated("sh").args(["-ec", &script]).current_dir(temp.path()).env("PATH", path), b"").expect(0);

    let mut bare = Bare::over(temp.path().join("cluster"), 3, temp);
    bare.start_all();
    assert!(!bare.dir.join("ca/ca.key").exists());
    let loader = bare.dir.join("client-loader/client.toml");
    finish(&mut client_command(&loader, &["append"]), b"hello\n").expect(0);
    finish(&mut client_command(&loader, &["trim", "--before", "1"]), b"").expect(5);
}

#[test]
fn nodes_are_replaced_and_clusters_restored_and_recovered_with_their_receipts() {
    let Some(Site { mut bare, company, .. }) = Site::made(2, &[]) else { return };
    let root = company.root();
    bare.start_all();
    let first = receipt(&bare);
    bare.run(&["verify", &first], b"").expect(0);
    bare.run(&["verify", &first, "--ca", text(&root)], b"").expect(0);
    assert!(certs(&bare, &["client", "app", "--role", "read"]).expect(2).stderr.contains("--request"));

    let address = format!("127.0.0.1:{}", free_base_port(1));
    company
        .certify_all(&run(["init", "--json", "--dir", text(&bare.dir), "--join", &format!("n3={address}")]).expect(0));
    bare.grow();
    bare.start(3, &[]);
    bare.run(&["member", "replace", "n2", "n3", "--address", &address], b"").expect(0);

    let temp = tempfile::tempdir().expect("a directory");
    let [backup, dir] = ["backup", "restored"].map(|name| temp.path().join(name));
    bare.run(&["backup", text(&backup)], b"").expect(0);
    run(["verify", &first, "--backup", text(&backup)]).expect(0);
    let node = format!("n1=127.0.0.1:{}", free_base_port(1));
    let restore = ["restore", text(&backup), "--json", "--dir", text(&dir), "--node", &node, "--set", SMALL_SEGMENTS];
    company.certify_all(&run([&restore[..], &["--authority", text(&root)]].concat()).expect(0));
    let mut restored = Bare::over(dir, 1, temp);
    restored.start(1, &[]);
    restored.run(&["verify", &first], b"").expect(0);
    // Another cluster under the same root cannot accuse this one of a loss.
    let foreign = receipt(&restored);
    bare.run(&["verify", &foreign], b"").expect(5);

    bare.kill(3);
    bare.kill(1);
    let config = bare.path(1, "graven.toml");
    let recover = ["recover", "--json", "--config", text(&config), "--accept-data-loss", "--authority", text(&root)];
    let recovered = run(recover).expect(0);
    assert!(!bare.path(1, "node.crt").exists() && !bare.path(1, "recovered-1/ca/ca.key").exists());
    company.certify_all(&recovered);
    bare.start(1, &[]);
    finish(&mut client_command(&bare.path(1, "recovered-1/client.toml"), &["verify", &first]), b"").expect(0);
    let old_client = bare.run(&["read", "--node", "n1", "--timeout", "5s"], b"");
    assert!(old_client.expect(5).stderr.contains("cluster"), "only the new id locks the old admin out");
}

#[test]
fn a_running_cluster_moves_to_an_outside_authority() {
    let Some(company) = Company::new() else { return };
    let mut bare = Bare::made(2, &[SMALL_SEGMENTS]);
    bare.start_all();
    let before = receipt(&bare);
    certs(&bare, &["client", "old", "--role", "read"]).expect(0);
    let distribute = |bare: &Bare, node| {
        write(&bare.path(node, "ca.crt"), &read(&bare.dir.join("ca.crt")));
        reload(bare, node);
    };

    let root = company.root();
    let renew = ["authority", "--renew", "--authority", text(&root)];
    let renewed = certs(&bare, &renew).expect(0);
    let key = read(&bare.path(2, "node.key"));
    certs(&bare, &renew).expect(0);
    assert_eq!(read(&bare.path(2, "node.key")), key, "a repeated step keeps the keys");
    distribute(&bare, 1);
    assert_eq!(certs(&bare, &["authority", "--switch"]).expect(4).error()["details"]["members"], json!(["n2"]));
    distribute(&bare, 2);
    // A node whose request is not signed yet can still start.
    bare.kill(2);
    bare.start(2, &[]);
    certs(&bare, &["authority", "--switch"]).expect(0);

    company.certify_all(&renewed);
    (1..=2).for_each(|node| reload(&bare, node));
    let after = wait_for("a receipt with a new certificate", || {
        let trusted = bare.says(1, "trusted_authorities");
        let second = trusted.as_str()?.split(' ').nth(1)?;
        (1..=2).all(|node| bare.says(node, "certificate_authority") == second).then(|| receipt(&bare))
    });
    wait_for("the first authority to be unused", || {
        (certs(&bare, &["authority", "--retire"]).code() == 0).then_some(())
    });
    assert!(!bare.dir.join("ca/ca.key").exists());
    (1..=2).for_each(|node| distribute(&bare, node));

    let old = bare.dir.join("client-old/client.toml");
    finish(&mut client_command(&old, &["read"]), b"").expect(5);
    certs(&bare, &["client", "new", "--role", "read", "--read", "a/", "--request"]).expect(0);
    company.certify(&bare.dir.join("client-new/client.csr"), CURRENT);
    let new = bare.dir.join("client-new/client.toml");
    assert!(finish(&mut client_command(&new, &["read"]), b"").expect(5).stderr.contains("whole log"));
    bare.run(&["append"], b"moved\n").expect(0);
    bare.run(&["verify", "-"], (before + &after).as_bytes()).expect(0);
}

#[test]
fn the_certificates_that_graven_issues_for_nodes_expire_a_week_apart() {
    let bare = Bare::made(3, &[SMALL_SEGMENTS]);
    let expiry = |node| tls::check([bare.path(node, "node.crt")]).expect("a certificate")[0].not_after.0;
    let assert_apart = |mut ends: Vec<i64>| {
        ends.sort_unstable();
        assert!(ends.windows(2).all(|pair| pair[1] - pair[0] >= 7 * 86_400), "{ends:?}");
    };
    assert_apart((1..=3).map(expiry).collect());

    for node in ["n3", "n1", "n2"] {
        certs(&bare, &["node", node, "--address", "127.0.0.1"]).expect(0);
    }
    // The directory of a node may have gone to its host.
    let gone = expiry(1);
    std::fs::remove_dir_all(bare.dir.join("n1")).expect("removed");
    run(["init", "--dir", text(&bare.dir), "--join", "n4=127.0.0.1:1"]).expect(0);
    assert_apart((2..=4).map(expiry).chain([gone]).collect());
}
