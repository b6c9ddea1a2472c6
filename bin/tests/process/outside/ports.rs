//! The HTTP and Kafka ports with chains of their own, and uploads over HTTP/2.

use std::fs::File;
use std::os::unix::fs::symlink;

use graven_test_support::isolated;

use super::company::{CURRENT, Company, EXPIRED, ISSUING, P256, POLICY, RSA, extensions};
use super::{Site, curl, has, kcat_login, read, reload, text, write};
use crate::bare_cluster::lines;
use crate::common::{finish, graven, run, wait_for};
use crate::work::Running;

const SETTINGS: [&str; 4] = [
    "http.certificate=public/tls.crt",
    "http.key=public/tls.key",
    "kafka.certificate=public/tls.crt",
    "kafka.key=public/tls.key",
];

/// Puts a pair into a new directory, and points the link `public` at it, as Kubernetes does.
fn publish(site: &Site, version: &str, chain: &str, key: &str) {
    let dir = site.bare.path(1, version);
    std::fs::create_dir(&dir).expect("a directory");
    write(&dir.join("tls.crt"), chain);
    write(&dir.join("tls.key"), key);
    let link = site.bare.path(1, "public.new");
    symlink(version, &link).and_then(|()| std::fs::rename(&link, site.bare.path(1, "public"))).expect("swapped");
}

#[test]
fn both_ports_present_and_reload_a_chain_of_another_authority() {
    let Some(mut site) = Site::made(1, &SETTINGS) else { return };
    let Some(public) = Company::new().filter(|_| has("kcat")) else { return };
    let server = extensions("IP:127.0.0.1", "serverAuth");
    public.issue("rsa", ISSUING, RSA, &server, CURRENT);
    public.issue("p256", ISSUING, P256, &server, CURRENT);
    public.issue("p384", ISSUING, &P256.replace("256", "384"), &server, CURRENT);
    let chain = |name| public.chain(&[name, ISSUING, POLICY]);

    let config = site.bare.path(1, "graven.toml");
    publish(&site, "misordered", &public.chain(&["rsa", POLICY, ISSUING]), &public.key("rsa"));
    let said = run(["start", "--config", text(&config)]).expect(2).stderr;
    assert!(said.contains("tls.crt") && said.contains("wrong order"), "{said}");
    publish(&site, "pkcs8", &chain("rsa"), &public.key("rsa"));
    site.bare.start(1, &[]);

    let root = public.root();
    let url = format!("https://{}/v1/log", site.address(1, 2));
    let [certificate, key] = ["client.crt", "client.key"].map(|file| site.bare.dir.join(file));
    let admin = ["-fv", "--cert", text(&certificate), "--key", text(&key), "-d", "hello", &url];
    let presents = |name: &str| curl(&root, &admin).expect(0).stderr.contains(&format!("CN={name}\n"));
    assert!(presents("rsa"));
    assert!(!curl(&site.company.root(), &admin).status.success(), "the node's own chain is not presented");

    let login = kcat_login(&site.address(1, 3), &root, &site.token());
    let traditional = |name| public.openssl(&format!("pkey -traditional -in {name}.key"));
    let parameters = public.openssl("ecparam -name prime256v1");
    let forms =
        [("p256", parameters + &traditional("p256")), ("rsa", traditional("rsa")), ("p384", public.key("p384"))];
    for (name, key) in forms {
        publish(&site, name, &chain(name).replace('\n', "\r\n"), &key.replace('\n', "\r\n"));
        reload(&site.bare, 1);
        wait_for(name, || presents(name).then_some(()));
        finish(isolated("kcat").args(&login).args(["-L", "-m", "60"]), b"").expect(0);
    }

    publish(&site, "lone", &public.chain(&["p256"]), &public.key("p256"));
    reload(&site.bare, 1);
    wait_for("the problem", || site.bare.says(1, "certificate_problem").as_str()?.contains("is missing").then_some(()));
    assert!(presents("p384"));
    let check = |version: &str| {
        run(["certs", "check", "--port", text(&root), text(&site.bare.path(1, version).join("tls.crt"))])
    };
    check("p384").expect(0);
    assert!(check("lone").expect(5).stderr.contains("an intermediate is missing"));
}

#[test]
fn a_node_refuses_a_port_certificate_that_may_not_sign_and_waits_for_an_expired_one() {
    let Some(site) = Site::made(1, &SETTINGS) else { return };
    let company = &site.company;
    let server = extensions("IP:127.0.0.1", "serverAuth");
    company.issue("good", ISSUING, P256, &server, CURRENT);
    company.reissue("expired", "good", ISSUING, &server, EXPIRED);
    company.reissue("agreement", "good", ISSUING, &server.replace("digitalSignature", "keyAgreement"), CURRENT);
    let install = |name: &str| publish(&site, name, &company.chain(&[name, ISSUING, POLICY]), &company.key("good"));
    let config = site.bare.path(1, "graven.toml");
    let start = ["start", "--config", text(&config)];

    install("agreement");
    let said = run(start).expect(2).stderr;
    assert!(said.contains("tls.crt") && said.contains("digitalSignature"), "{said}");

    install("expired");
    let output = company.path("output");
    let file = File::create(&output).expect("a file");
    let mut command = graven();
    command.args(start).stdout(file.try_clone().expect("a copy")).stderr(file);
    let _node = Running(command.spawn().expect("it starts"));
    let is_named = |line: &str| line.contains("tls.crt") && line.contains("expired at");
    wait_for("the expired file to be named", || read(&output).lines().any(is_named).then_some(()));
    install("good");
    wait_for("the node to start", || read(&output).contains("ready\n").then_some(()));
}

/// The uploads need more memory than there is, so most of them wait without reading.
#[test]
fn uploads_that_wait_for_memory_do_not_block_the_others_on_their_connection() {
    const UPLOADS: usize = 12;
    let Some(mut site) = Site::made(1, &["limits.queue_bytes=16M"]) else { return };
    site.bare.start(1, &[]);
    let body = site.company.path("body");
    // The last line is too large for a record, so that nothing needs to be synced.
    std::fs::write(&body, [lines(0, 10), vec![b'x'; 8 << 20]].concat()).expect("written");

    let authorization = format!("authorization: Bearer {}", site.token());
    let data = format!("@{}", text(&body));
    let urls = format!("https://{}/v1/log#[1-{UPLOADS}]", site.address(1, 2));
    let lines = "content-type: application/x-ndjson";
    let report = "\n%{http_code} %{size_upload} %{http_version}\n";
    let args = ["-Z", "--http2", "-H", &authorization, "-H", lines, "--data-binary", &data, "-w", report, &urls];
    let answers = curl(&site.company.root(), &args).expect(0).text();
    assert_eq!(answers.matches(&format!("\n413 {} 2\n", 2000 + (8 << 20))).count(), UPLOADS, "{answers}");
    assert!(!answers.contains("the body has more than"), "the bodies were received: {answers}");
}
