use std::fs;
use std::os::unix::fs::symlink;

use super::*;

const GOOD: &str = r#"
version = 1
name = "n1"
data_dir = "data"
[listen]
peer = "127.0.0.1:5470"
client = "127.0.0.1:5471"
[tls]
ca = "ca.crt"
certificate = "node.crt"
key = "/etc/graven/node.key"
"#;

fn parse(text: &str) -> Result<NodeConfig, ConfigError> {
    NodeConfig::parse(text, Path::new("/srv/n1/graven.toml"))
}

fn message(extra: &str) -> String {
    parse(&format!("{GOOD}{extra}")).expect_err("must be refused").to_string()
}

#[test]
fn defaults_are_filled_in_and_paths_are_relative_to_the_file() {
    let config = parse(GOOD).expect("good");
    assert_eq!(config.data_dir, Path::new("/srv/n1/data"));
    assert_eq!(config.tls.ca, Path::new("/srv/n1/ca.crt"));
    assert_eq!(config.tls.key, Path::new("/etc/graven/node.key"));
    assert_eq!(config.advertise.client, "127.0.0.1:5471");
    assert_eq!((config.raft.heartbeat_ms, config.raft.election_ms), (50, 150));
    assert_eq!(
        config.wal,
        WalSection { segment_bytes: 64 << 20, sync: SyncMode::Fdatasync, scrub_bytes_per_second: 32 << 20 }
    );
    assert_eq!(config.limits.max_record_bytes, 1 << 20);
    assert_eq!(config.pid_file(), Path::new("/srv/n1/graven.pid"));
}

#[test]
fn unknown_key_names_its_line() {
    assert!(
        message("[wal]\nsegment_size = 5\n").starts_with("/srv/n1/graven.toml: line 13: unknown field `segment_size`")
    );
    let top = parse(&GOOD.replace("name =", "colour = 3\nname =")).expect_err("unknown").to_string();
    assert!(top.contains("line 3: unknown field `colour`"), "{top}");
}

#[test]
fn sizes_are_integers_or_strings_with_a_unit() {
    let config =
        parse(&format!("{GOOD}[wal]\nsegment_bytes = 65536\n[limits]\nmax_record_bytes = \"16M\"\n")).expect("good");
    assert_eq!((config.wal.segment_bytes, config.limits.max_record_bytes), (65536, 16 << 20));
    assert!(message("[wal]\nsegment_bytes = \"64 MB\"\n").contains("line 13: \"64 MB\" is not a size"));
    assert!(message("[wal]\nsegment_bytes = -1\n").contains("line 13: a size cannot be negative"));
}

#[test]
fn values_out_of_range_name_the_key_and_the_range() {
    let cases = [
        ("[wal]\nsegment_bytes = \"63K\"", "wal.segment_bytes is 63K, it must be 64K to 4G"),
        ("[wal]\nsegment_bytes = \"5G\"", "wal.segment_bytes is 5G, it must be 64K to 4G"),
        ("[limits]\nmax_record_bytes = \"17M\"", "limits.max_record_bytes is 17M, it must be 1 to 16M"),
        ("[raft]\nheartbeat_ms = 80", "raft.heartbeat_ms is 80, it must be at most half of raft.election_ms (150)"),
        ("[log]\nlevel = \"loud\"", "log.level is \"loud\", it must be one of off, error"),
        ("[wal]\nsync = \"none\"", "wal.sync \"none\" loses acknowledged records"),
    ];
    for (extra, expected) in cases {
        let message = message(extra);
        assert!(message.contains(expected), "{extra}: {message}");
    }
}

#[test]
fn unsafe_sync_needs_its_flag() {
    let config = parse(&format!("{GOOD}[wal]\nsync = \"none\"\nunsafe_no_sync = true\n")).expect("allowed");
    assert_eq!(config.wal.sync, SyncMode::None);
}

#[test]
fn a_pasted_key_is_not_repeated() {
    let key = format!("MIGHAgEAMBMGByqGSM49{}", "Ab3+/".repeat(20));
    let in_place = GOOD.replace("/etc/graven/node.key", &key);
    let unquoted = format!("{GOOD}{} = 1\n", key.replace(['+', '/'], "x"));
    for text in [in_place, unquoted] {
        let message = parse(&text).expect_err("no file name").to_string();
        assert!(message.contains("private key") && !message.contains("MIGH"), "{message}");
    }
}

#[test]
fn unspecified_listen_address_needs_an_advertised_one() {
    let text = GOOD.replace("127.0.0.1:5471", "0.0.0.0:5471");
    assert!(parse(&text).expect_err("no address").to_string().contains("advertise.client is missing"));
    let config = parse(&format!("{text}[advertise]\nclient = \"log-1.example:5471\"\n")).expect("good");
    assert_eq!(config.advertise.client, "log-1.example:5471");
}

#[test]
fn addresses_split_into_host_and_port() {
    assert_eq!(split_address("host-1:5470"), Ok(("host-1", 5470)));
    assert_eq!(split_address("[::1]:5470"), Ok(("::1", 5470)));
    for wrong in ["host", "host:", ":5470", "host:99999", "::1:5470", "[host]:1", "a b:1", ""] {
        assert!(split_address(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn retention_is_by_bytes_by_age_or_both() {
    let retention = |extra: &str| parse(&format!("{GOOD}[retention]\n{extra}")).map(|config| config.retention);
    let by = |bytes, age: Option<u64>, share_thousandths| Retention {
        bytes,
        age: age.map(Duration::from_secs),
        share_thousandths,
    };
    assert_eq!(retention("bytes = \"64G\"").expect("good"), by(Some(64 << 30), None, 250));
    for (age, secs) in [("7d", 7 * 86_400), ("12h", 43_200), ("30m", 1_800), ("90s", 90)] {
        assert_eq!(retention(&format!("age = \"{age}\"")).expect("good"), by(None, Some(secs), 250));
    }
    let both = retention("bytes = 1048576\nage = \"1h\"\nshare = 0.5").expect("good");
    assert_eq!(both, by(Some(1 << 20), Some(3_600), 500));
    assert!(!parse(GOOD).expect("good").retention.is_set());
}

#[test]
fn a_retention_that_makes_no_sense_is_refused() {
    let cases = [
        ("bytes = \"1023K\"", "retention.bytes is 1023K, it must be 1M to"),
        ("bytes = \"many\"", "line 13: \"many\" is not a size"),
        ("age = \"0s\"", "retention.age is 0s, it must be 1s to"),
        ("age = \"week\"", "line 13: \"week\" is not a duration"),
        ("records = 5", "line 13: unknown field `records`"),
        ("bytes = \"1G\"\nshare = 0.5", "retention.share is set without retention.age"),
        ("age = \"7d\"\nshare = 0", "retention.share is 0, it must be 0.01 to 1"),
        ("age = \"7d\"\nshare = 1.5", "retention.share is 1.5, it must be 0.01 to 1"),
        ("age = \"7d\"\nshare = nan", "retention.share is NaN, it must be 0.01 to 1"),
    ];
    for (extra, expected) in cases {
        let message = message(&format!("[retention]\n{extra}\n"));
        assert!(message.contains(expected), "{extra}: {message}");
    }
}

#[test]
fn durations_need_a_unit() {
    assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
    assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
    for wrong in ["", "5", "s", "-1s", "1.5s", "1w", "99999999999999999999s"] {
        assert!(parse_duration(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_linked_file_belongs_to_the_node_beside_the_link_or_else_to_the_one_beside_the_file() {
    let temp = tempfile::tempdir().expect("a directory");
    let at = |name: &str| temp.path().join(name);
    for dir in ["n1", "etc"] {
        fs::create_dir(at(dir)).expect("made");
    }
    fs::write(at("n1/graven.toml"), GOOD).expect("written");
    symlink("../n1/graven.toml", at("etc/graven.toml")).expect("linked");
    let is_in = |dir: &str| {
        let config = NodeConfig::load(at("etc/graven.toml")).expect("good");
        let places = [&config.data_dir, &config.tls.ca, &config.pid_file()];
        let dir = at(dir).canonicalize().expect("there");
        places.iter().all(|path| path.parent().expect("in one").canonicalize().expect("there") == dir)
    };
    assert!(is_in("etc"), "there are no files: the link counts, as it always did");
    fs::create_dir(at("n1/data")).expect("made");
    assert!(is_in("n1"));
    // The link is in `etc`, and its target is in `n1`. A `peers.toml` beside the link shows
    // that a node ran there and has lost its data directory. It must not take over `n1/data`.
    fs::write(at("etc/peers.toml"), "").expect("written");
    assert!(is_in("etc"));
    fs::remove_file(at("etc/peers.toml")).expect("removed");
    fs::write(at("etc/ca.crt"), "").expect("written");
    assert!(is_in("etc"));
}

#[test]
fn a_file_in_another_encoding_is_named_as_such() {
    let temp = tempfile::tempdir().expect("a directory");
    let file = temp.path().join("graven.toml");
    let error = |bytes: &[u8]| {
        fs::write(&file, bytes).expect("written");
        NodeConfig::load(&file).expect_err("refused").to_string()
    };
    let utf16: Vec<u8> = GOOD.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let said = error(&utf16);
    assert!(said.contains("graven.toml: line 1: the file is UTF-16; save it as UTF-8"), "{said}");
    let said = error(&[GOOD.as_bytes(), b"# M\xfcnchen"].concat());
    assert!(said.contains("line 12: byte 0xfc is not UTF-8"), "{said}");
    fs::write(&file, format!("\u{feff}{GOOD}")).expect("written");
    NodeConfig::load(&file).expect("a byte order mark is no error");
}
