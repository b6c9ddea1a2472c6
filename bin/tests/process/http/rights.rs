//! Tokens and certificates that are restricted to some names, and the ways around them.

use graven::ErrorCode;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::protocol::append::encode_prefix;
use graven_net::protocol::operation::Operation;
use graven_net::protocol::stream_retention::{CreateStream, StreamRetention, TrimStream};
use graven_net::protocol::streams::{StreamAttributes, StreamSource};
use graven_net::protocol::{ALPN, StreamKind};

use super::access::Secured;
use super::{Reply, curl, has_curl};
use crate::attacker::{Attacker, crypto, host};
use crate::common::{Dev, client_command, connect, finish, wait_for};

const RESTRICTION: [&str; 6] = ["--role", "admin", "--only", "chat/", "--read", "prices"];

/// A cluster with a stream and a key of each name, and a record outside of streams.
fn cluster() -> Secured {
    let cluster = Secured::start();
    for name in ["billing/invoices", "chat/1", "chatter", "prices"] {
        cluster.graven_with(&["append", "--stream", name], b"secret\n").expect(0);
        cluster.graven(&["key", "put", name, "secret"]).expect(0);
    }
    cluster.graven_with(&["append"], b"secret\n").expect(0);
    cluster
}

fn names(lines: &str, field: &str) -> Vec<String> {
    let name = |line| Some(serde_json::from_str::<serde_json::Value>(line).ok()?[field].as_str()?.to_owned());
    lines.lines().filter_map(name).collect()
}

#[test]
fn a_restricted_token_reaches_only_its_names_on_every_node() {
    if !has_curl() {
        return;
    }
    let cluster = cluster();
    let token = cluster.graven(&[&["certs", "token", "chat"], &RESTRICTION[..]].concat()).expect(0).text();
    assert!(cluster.graven(&["certs", "token", "list"]).expect(0).text().contains("--only chat/ --read prices"));
    let (header, ca) =
        (format!("authorization: Bearer {}", token.trim()), cluster.path("ca.crt").display().to_string());
    for node in 0..3 {
        let send = |method: &str, path: &str, more: &[&str]| -> Reply {
            let url = format!("https://127.0.0.1:{}{path}", cluster.base_port + 10 * node + 2);
            curl(&[&[&url, "--path-as-is", "--cacert", &ca, "-H", &header, "-X", method], more].concat())
        };
        let bytes = ["-H", "content-type: application/octet-stream", "-d", "x"];
        let fork = ["-H", "stream-forked-from: /v1/stream/billing/invoices"];
        let refused: [(&str, &str, &[&str]); 16] = [
            ("DELETE", "/v1/stream/billing/invoices", &[]),
            ("GET", "/v1/stream/billing/invoices", &[]),
            ("GET", "/v1/stream/billing/absent", &[]),
            ("GET", "/v1/stream/chatter", &[]),
            ("POST", "/v1/stream/prices", &bytes),
            ("PUT", "/v1/stream/prices", &["-H", "stream-keep: 1s"]),
            ("PUT", "/v1/stream/chat/copy", &fork),
            ("GET", "/v1/log", &[]),
            ("POST", "/v1/log", &bytes),
            ("GET", "/v1/log?stream=chatter", &[]),
            ("POST", "/v1/work/billing?stream=prices", &[]),
            ("GET", "/v1/keys/billing/invoices", &[]),
            ("PUT", "/v1/keys/prices", &bytes),
            ("POST", "/v1/locks/billing", &[]),
            ("GET", "/v1/elections/billing", &[]),
            ("GET", "/metrics", &[]),
        ];
        for (method, path, more) in refused {
            let reply = send(method, path, more);
            assert!(reply.status == 403 && reply.body.contains("--only chat/"), "{method} {path}: {}", reply.body);
        }
        assert_eq!(send("GET", "/v1/stream/prices", &[]).expect(200).body, "secret");
        send("POST", "/v1/stream/chat/1", &bytes).expect(204);
        send("PUT", "/v1/keys/chat/1", &bytes).expect(200);
        send("GET", "/v1/status", &[]).expect(200);
        assert_eq!(names(&send("GET", "/v1/streams", &[]).expect(200).body, "name"), ["chat/1", "prices"]);
        assert_eq!(names(&send("GET", "/v1/streams?prefix=p", &[]).expect(200).body, "name"), ["prices"]);
        assert_eq!(names(&send("GET", "/v1/keys", &[]).expect(200).body, "key"), ["chat/1", "prices"]);

        let own = format!("/v1/stream/chat/prices{node}");
        send("PUT", &own, &["-H", "stream-forked-from: /v1/stream/prices", "-H", "stream-keep: 7d"]).expect(201);
        send("PUT", &own, &["-H", "stream-forked-from: /v1/stream/prices", "-H", "stream-keep-bytes: 1000"])
            .expect(200);
        let info = cluster.graven(&["stream", "info", "--json", &own["/v1/stream/".len()..]]).expect(0).text();
        assert!(info.contains(r#""keep_ms":604800000,"keep_read_ms":null,"keep_bytes":1000"#), "{info}");
        send("DELETE", &own, &[]).expect(204);
    }
    cluster.graven(&["stream", "trim", "prices", "--before", "1"]).expect(0);
    let url = format!("https://127.0.0.1:{}/v1/stream/prices?offset=", cluster.base_port + 2);
    let from = |offset: &str| curl(&[&format!("{url}{offset}"), "--cacert", &ca, "-H", &header]);
    assert_eq!(from("0000000000000000_0000000000000000").expect(410).code(), "trimmed");
    assert_eq!(from("-1").expect(200).body, "");
}

#[test]
fn a_restricted_certificate_reaches_only_its_names_also_by_id() {
    let cluster = cluster();
    let dir = cluster.path("").display().to_string();
    cluster.graven(&[&["certs", "client", "chat", "--dir", &dir], &RESTRICTION[..]].concat()).expect(0);
    let (file, backup) = (cluster.path("client-chat/client.toml"), format!("{dir}/backup"));
    let run = |args: &[&str]| finish(&mut client_command(&file, args), b"x\n");
    let refused: [&[&str]; 14] = [
        &["read"],
        &["append"],
        &["read", "--stream", "billing/invoices"],
        &["append", "--stream", "prices"],
        &["stream", "drop", "prices"],
        &["stream", "trim", "prices", "--before", "1"],
        &["stream", "set", "prices", "--keep", "1s"],
        &["key", "get", "chatter"],
        &["key", "put", "prices", "1"],
        &["lock", "billing", "--", "true"],
        &["cursor", "list"],
        &["trim", "--before", "1"],
        &["certs", "token", "wider", "--role", "admin"],
        &["backup", &backup],
    ];
    for args in refused {
        let done = run(args);
        assert!(done.code() == 5 && done.stderr.contains("--only chat/"), "{args:?}: {}", done.stderr);
    }
    run(&["append", "--stream", "chat/2"]).expect(0);
    run(&["lock", "chat/lock", "--", "true"]).expect(0);
    run(&["status"]).expect(0);
    run(&["read", "--stream", "prices", "--cursor", "mine"]).expect(5);
    run(&["read", "--stream", "chat/2", "--cursor", "mine"]).expect(0);
    assert_eq!(run(&["read", "--stream", "prices"]).expect(0).text(), "secret\n");
    for list in ["stream", "key"] {
        let text = run(&[list, "list"]).expect(0).text();
        assert!(text.contains("chat/1") && !text.contains("billing") && !text.contains("chatter"), "{text}");
    }

    async fn code<O: Operation>(client: &graven::Client, request: O) -> Option<ErrorCode> {
        client.run(&request).await.err().map(|error| error.code())
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        // The invoices were created first.
        let (client, id) = (connect(&file).await, 1);
        assert_eq!(code(&client, TrimStream { id, before: 1 }).await, Some(ErrorCode::Forbidden));
        let fork = CreateStream {
            name: "chat/copy".to_owned(),
            attributes: StreamAttributes::default(),
            is_closed: false,
            source: Some(StreamSource { id, offset: 1, bytes: 0, place: 1 }),
            retention: StreamRetention::default(),
        };
        assert_eq!(code(&client, fork).await, Some(ErrorCode::Forbidden));
    });
}

/// The leader trusts the session of a numbered append, which only nodes may send.
#[test]
fn a_follower_relays_no_numbered_append_of_a_restricted_client() {
    let dev = Dev::start(3, &[]);
    let dir = dev.dir.display().to_string();
    dev.run(&[&["certs", "client", "chat", "--dir", &dir], &RESTRICTION[..]].concat()).expect(0);
    let [certificate, key] = ["client.crt", "client.key"]
        .map(|name| std::fs::read_to_string(dev.dir.join("client-chat").join(name)).expect("written"));
    let mut records = GroupBuilder::new();
    records.push(b"", b"x").expect("small");
    let group = records.finish(GroupHeaderSpec { session: Some(1), sequence: Some(1), ..GroupHeaderSpec::default() });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    // The leader's answer, a refusal, to an append that a follower was asked to relay.
    let answer = |kind: StreamKind| {
        let follower = u16::from(dev.leader() == "n1");
        let prefix = encode_prefix(group.body().len(), group.crc());
        let bytes = [&[StreamKind::Forward as u8, kind as u8][..], &prefix, &group.body().concat()].concat();
        runtime.block_on(async {
            let client = Attacker::new(host(1), crypto(ALPN, Some((&certificate, &key))));
            let connection = client.client(([127, 0, 0, 1], dev.base_port + 10 * follower + 1).into()).await.ok()?;
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&bytes).await.ok()?;
            recv.read(&mut [0]).await.ok()?
        })
    };
    wait_for("a relayed answer", || answer(StreamKind::Append));
    assert_eq!(answer(StreamKind::NumberedAppend), None);
}

#[test]
fn a_caller_cannot_fill_the_table_of_keys() {
    let cluster = Secured::start();
    let dir = cluster.path("").display().to_string();
    let put = |name: &str, key: &str| {
        let file = cluster.path(&format!("client-{name}/client.toml"));
        // An election can leave the outcome unknown. A repeated put takes no more space.
        wait_for("a certain outcome", || {
            let done = finish(&mut client_command(&file, &["key", "put", key, "-"]), &vec![b'x'; 1_000_000]);
            Some(done).filter(|done| done.code() != 3)
        })
    };
    for name in ["greedy", "modest"] {
        cluster.graven(&["certs", "client", name, "--role", "append", "--dir", &dir]).expect(0);
    }
    let refused = (0..40).map(|number| (number, put("greedy", &format!("k{number}")))).find(|(_, it)| it.code() != 0);
    let (number, refused) = refused.expect("a refusal");
    // Three quarters of 32 MiB.
    assert!(number == 25 && refused.stderr.contains("greedy has used up its share"), "{number}: {}", refused.stderr);
    put("modest", "other").expect(0);
}

#[test]
fn a_reader_uses_the_cursors_that_it_was_given_but_cannot_move_a_work_queue() {
    let cluster = cluster();
    let dir = cluster.path("").display().to_string();
    let rights = ["--role", "read", "--read", "prices", "--cursor", "own", "--cursor", "queue"];
    cluster.graven(&[&["certs", "client", "reader", "--dir", &dir], &rights[..]].concat()).expect(0);
    cluster.graven(&["stream", "close", "prices"]).expect(0);
    cluster.graven(&["work", "prices", "--cursor", "queue", "--", "true"]).expect(0);
    let first = cluster.graven(&["read", "--stream", "prices", "--count", "1", "--format", "json"]).record_id();
    for (cursor, code) in [("own", 0), ("other", 5), ("queue", 5)] {
        let advance = ["cursor", "advance", cursor, &first, "--stream", "prices"];
        finish(&mut client_command(&cluster.path("client-reader/client.toml"), &advance), b"").expect(code);
    }
}
