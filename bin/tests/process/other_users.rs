//! What `graven dev` answers to other users of the machine.

use std::os::unix::process::CommandExt as _;

use graven_test_support::{isolated, skipped};

use crate::common::{Dev, finish};
use crate::users_files::shell;

/// `ApiVersions` of version 0, with its length.
const KAFKA_REQUEST: &str = r"\0\0\0\012\0\022\0\0\0\0\0\001\0\0";
const NOBODY: u32 = 65534;

/// The first bytes that a port answers to a process of `user`.
fn answer_to(user: u32, port: u16, request: &str) -> String {
    let script = format!("exec 3<>/dev/tcp/127.0.0.1/{port}; printf '{request}' >&3; head -c 12 <&3");
    let done = finish(isolated("bash").args(["-c", &script]).current_dir("/").uid(user).gid(user), b"");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

#[test]
fn dev_serves_other_users_only_health_and_metrics_unless_it_is_told_to() {
    if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
        return skipped("needs root on Linux, to act as another user");
    }
    let http = |dev: &Dev, user: u32, path: &str| {
        answer_to(user, dev.base_port + 2, &format!(r"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n"))
    };
    let has_kafka = |dev: &Dev, user: u32| !answer_to(user, dev.base_port + 3, KAFKA_REQUEST).is_empty();

    let mut dev = Dev::start(1, &[]);
    // A cluster whose file lacks the setting gets it.
    assert!(dev.stop().success());
    shell(&dev.dir, &dev.client, "grep -v plain_owner_only n1/graven.toml >edited && mv edited n1/graven.toml")
        .expect(0);
    dev.resume(&[]).expect("resumes");
    dev.run_with(&["append"], b"private\n").expect(0);

    for path in ["/v1/log", "/v1/status", "/"] {
        assert_eq!([0, NOBODY].map(|user| http(&dev, user, path)), ["HTTP/1.1 200", "HTTP/1.1 403"], "{path}");
    }
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(http(&dev, NOBODY, path), "HTTP/1.1 200", "{path}");
    }
    assert_eq!([0, NOBODY].map(|user| has_kafka(&dev, user)), [true, false]);

    let open = Dev::start(1, &["limits.plain_owner_only=false"]);
    assert_eq!(http(&open, NOBODY, "/v1/log"), "HTTP/1.1 200");
    assert!(has_kafka(&open, NOBODY));
}
