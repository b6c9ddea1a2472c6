//! A wrong file is named by `certs check`, at the start and at a reload.

use std::fs;
use std::path::Path;

use super::company::{AUTHORITY, CURRENT, EXPIRED, ISSUING, P256, POLICY, RSA, extensions, node_names};
use super::{Site, read, reload, text, write};
use crate::common::{run, wait_for};

const BOTH: &str = "serverAuth,clientAuth";

struct Wrong {
    certificate: String,
    key: String,
    /// The file that messages must name, and what they must say.
    file: &'static str,
    says: &'static str,
}

fn wrong_files(site: &Site) -> Vec<Wrong> {
    let company = &site.company;
    let names = node_names(&site.cluster(), 1);
    company.issue("good", ISSUING, P256, &extensions(&names, BOTH), CURRENT);
    company.issue("rsa", ISSUING, RSA, &extensions(&names, BOTH), CURRENT);
    company.reissue("expired", ISSUING, POLICY, AUTHORITY, EXPIRED);
    company.reissue("no-signer", ISSUING, POLICY, &AUTHORITY.replace("keyCertSign", "cRLSign"), CURRENT);
    let variants = [
        ("no-uri", extensions("DNS:n1.node.graven.internal", BOTH)),
        ("no-name", extensions(&names.replace("DNS:n1.", "DNS:other."), BOTH)),
        ("no-client", extensions(&names, "serverAuth")),
        ("no-server", extensions(&names, "clientAuth")),
        ("no-usage", extensions(&names, "")),
        ("critical", extensions(&names, BOTH) + "certificatePolicies=critical,1.2.3\n"),
    ];
    for (name, extensions) in variants {
        company.reissue(name, "good", ISSUING, &extensions, CURRENT);
    }

    company.issue("p521", POLICY, &P256.replace("256", "521"), AUTHORITY, CURRENT);
    company.reissue("by-p521", "good", "p521", &extensions(&names, BOTH), CURRENT);

    let chain = |names: &[&str], says| Wrong {
        certificate: company.chain(names),
        key: company.key("good"),
        file: "node.crt",
        says,
    };
    let key = |key, says| Wrong { key, file: "node.key", ..chain(&["good", ISSUING, POLICY], says) };
    vec![
        chain(&["good"], "an intermediate is missing"),
        chain(&["good", POLICY], "the intermediate \"CN=issuing\" is missing"),
        chain(&["good", ISSUING], "(issuer \"CN=policy\")"),
        chain(&["good", POLICY, ISSUING], "the intermediates are in the wrong order"),
        chain(&[ISSUING, "good", POLICY], "the certificates are in the wrong order"),
        chain(&["good", "expired", POLICY], "the intermediate \"CN=issuing\" expired"),
        chain(&["good", "no-signer", POLICY], "lacks the key usage keyCertSign"),
        chain(&["no-uri", ISSUING, POLICY], "no graven:// name"),
        chain(&["no-name", ISSUING, POLICY], "lacks the DNS name n1.node.graven.internal"),
        chain(&["no-client", ISSUING, POLICY], "clientAuth"),
        chain(&["no-server", ISSUING, POLICY], "serverAuth"),
        chain(&["no-usage", ISSUING, POLICY], "extended key usage"),
        chain(&["critical", ISSUING, POLICY], "a critical extension"),
        chain(&["by-p521", "p521", POLICY], "a signature that graven cannot verify"),
        Wrong { key: company.key("rsa"), ..chain(&["rsa", ISSUING, POLICY], "P-256") },
        key(company.key(ISSUING), "is not the key of"),
        key(company.openssl("pkey -in good.key -aes128 -passout pass:secret"), "is encrypted"),
        key(String::new(), "no PEM section"),
    ]
}

#[test]
fn each_wrong_file_is_named_and_the_old_pair_stays_in_use() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    let cases = wrong_files(&site);
    let [ca, certificate, key, config] =
        ["ca.crt", "node.crt", "node.key", "graven.toml"].map(|file| site.bare.path(1, file));
    let install = |wrong: &Wrong| {
        write(&key, &wrong.key);
        write(&certificate, &wrong.certificate);
    };
    let is_named = |said: &str, wrong: &Wrong| said.contains(wrong.file) && said.contains(wrong.says);

    let good = read(&certificate) + &read(&key);
    for wrong in &cases {
        install(wrong);
        let checked = run(["certs", "check", text(&ca), text(&certificate)]).expect(5).stderr;
        assert!(is_named(&checked, wrong), "{}: {checked}", wrong.says);
        if !wrong.says.ends_with("expired") {
            let started = run(["start", "--config", text(&config)]).expect(2).stderr;
            assert!(is_named(&started, wrong), "{}: {started}", wrong.says);
        }
    }

    // Only the data directory shows that a certificate is for another cluster.
    let foreign = extensions(&node_names(&format!("{:032x}", 7), 1), BOTH);
    site.company.reissue("foreign", "good", ISSUING, &foreign, CURRENT);
    write(&key, &site.company.key("good"));
    write(&certificate, &site.company.chain(&["foreign", ISSUING, POLICY]));
    let started = run(["start", "--config", text(&config)]).expect(2).stderr;
    assert!(started.contains("tls.certificate"), "{started}");

    // CRLF, text around the sections, one file for chain and key, and the root at its end.
    let unusual = format!("subject=n1\n{good}{}the end\n", read(&ca)).replace('\n', "\r\n");
    [&certificate, &key].into_iter().for_each(|file| write(file, &unusual));
    run(["certs", "check", text(&ca), text(&certificate)]).expect(0);
    site.bare.start(1, &[]);
    for wrong in &cases {
        install(wrong);
        reload(&site.bare, 1);
        wait_for(wrong.says, || is_named(site.bare.says(1, "certificate_problem").as_str()?, wrong).then_some(()));
    }
    site.bare.run(&["append"], b"still here\n").expect(0);
    assert!(site.bare.words(1).contains("the old one stays in use"));
}

#[test]
fn other_formats_are_named_and_files_joined_without_a_line_break_work() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    let [ca, certificate, key, config] =
        ["ca.crt", "node.crt", "node.key", "graven.toml"].map(|file| site.bare.path(1, file));
    let company = &site.company;
    let converted = |words: &str, file: &Path| {
        company.openssl(&format!("{words} {} -out converted", text(file)));
        fs::read(company.path("converted")).expect("converted")
    };
    let cases = [
        (&certificate, converted("x509 -outform der -in", &certificate), "node.crt is binary"),
        (&certificate, converted("crl2pkcs7 -nocrl -certfile", &certificate), "node.crt is a PKCS 7 bundle"),
        (&certificate, read(&site.bare.path(1, "node.csr")).into_bytes(), "node.crt is a request"),
        (&certificate, read(&certificate).replace('\n', "\n  ").into_bytes(), "node.crt is indented"),
        (&key, converted("pkey -outform der -in", &key), "node.key is binary"),
    ];
    for (file, contents, says) in cases {
        let good = read(file);
        fs::write(file, contents).expect("written");
        let checked = run(["certs", "check", text(&ca), text(&certificate)]);
        assert!(checked.code() != 0 && checked.stderr.contains(says), "{says}: {}", checked.stderr);
        let started = run(["start", "--config", text(&config)]).expect(2).stderr;
        assert!(started.contains(says), "{says}: {started}");
        write(file, &good);
    }

    // As `cat` joins files that lack their last line break.
    let chain = read(&certificate);
    let section = |rest: &str| format!("-----BEGIN {}", &rest[..rest.rfind("-----").expect("an end") + 5]);
    let sections: Vec<_> = chain.split("-----BEGIN ").skip(1).map(section).collect();
    assert_eq!(sections.len(), 3);
    write(&certificate, &sections.concat());
    run(["certs", "check", text(&ca), text(&certificate)]).expect(0);
    site.bare.start(1, &[]);
}

#[test]
fn warnings_follow_the_lifetime_of_each_link() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    site.bare.start(1, &[]);
    let findings = |site: &Site| site.bare.run(&["doctor"], b"").text();
    assert!(!findings(&site).contains("expires"), "a day is left of a day: {}", findings(&site));

    site.company.reissue(ISSUING, ISSUING, POLICY, AUTHORITY, -86_400..3600);
    site.company.certify(&site.bare.path(1, "node.csr"), CURRENT);
    reload(&site.bare, 1);
    let warning = "the intermediate \"CN=issuing\" of the certificate of n1 expires";
    wait_for("the node's warning", || site.bare.words(1).contains(warning).then_some(()));
    assert!(findings(&site).contains(warning), "{}", findings(&site));
    assert!(site.bare.run(&["status"], b"").text().contains(warning));

    let authorization = format!("authorization: Bearer {}", site.token());
    let metrics =
        super::curl(&site.company.root(), &["-H", &authorization, &format!("https://{}/metrics", site.address(1, 2))]);
    let metrics = metrics.expect(0).text();
    assert!(metrics.contains("graven_chain_lifetime_seconds{certificate=\"node intermediate 1\"} 9000"), "{metrics}");
}

#[test]
fn a_start_waits_for_the_renewal_of_an_intermediate() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    let certificate = site.bare.path(1, "node.crt");
    let log = site.bare.dir.join("n1.log");
    let renewed = read(&certificate);
    site.company.reissue(ISSUING, ISSUING, POLICY, AUTHORITY, EXPIRED);
    site.company.certify(&site.bare.path(1, "node.csr"), CURRENT);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_for("the node's complaint", || fs::read_to_string(&log).ok().filter(|said| said.contains("expired")));
            write(&certificate, &renewed);
        });
        site.bare.start(1, &[]);
    });
}

#[test]
fn an_expired_cross_signed_copy_of_the_root_stops_nothing() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    let company = &site.company;
    company.issue("older", "root", P256, AUTHORITY, CURRENT);
    company.openssl("req -new -key root.key -subj /CN=root -out root.csr");
    company.reissue("cross", "root", "older", AUTHORITY, EXPIRED);
    for file in [site.bare.path(1, "node.crt"), site.bare.dir.join("client.crt")] {
        write(&file, &(read(&file) + &company.chain(&["cross"])));
        run(["certs", "check", text(&company.root()), text(&file)]).expect(0);
    }

    site.bare.start(1, &[]);
    site.bare.run(&["append"], b"accepted\n").expect(0);
    let findings = site.bare.run(&["doctor"], b"").text();
    assert!(!findings.contains("expired"), "{findings}");
}
