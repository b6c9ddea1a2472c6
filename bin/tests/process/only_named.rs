//! Commands do what their user has named, also with an empty input, a closed output or a second
//! cluster within reach.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Stdio};

use tempfile::tempdir;

use crate::common::{Dev, Done, PATIENCE, free_base_port, wait_for_exit};
use crate::users_files::shell;

/// Starts a command with all three standard streams piped.
fn start(dev: &Dev, args: &[&str]) -> Child {
    dev.command(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts")
}

/// Like `| head -1`.
fn close_after_a_line(child: &mut Child) {
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut String::new()).expect("a line");
}

fn ended(mut child: Child) -> Done {
    let status = wait_for_exit(&mut child, PATIENCE);
    let mut stderr = String::new();
    child.stderr.take().expect("piped").read_to_string(&mut stderr).expect("stderr is read");
    Done { status, stdout: Vec::new(), stderr }
}

fn run_without_reader(dev: &Dev, args: &[&str]) -> Done {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    ended(dev.command(args).stdin(Stdio::null()).stdout(writer).stderr(Stdio::piped()).spawn().expect("starts"))
}

#[test]
fn an_append_that_a_closed_output_ends_fails_and_tells_what_is_stored() {
    let dev = Dev::start(1, &[]);

    for option in ["--acks", "--receipt"] {
        let mut append = start(&dev, &["append", "--json", option]);
        writeln!(append.stdin.as_mut().expect("piped"), "first").expect("written");
        close_after_a_line(&mut append);

        let error = ended(append).expect(1).error();
        assert_eq!(error["details"]["acknowledged"]["records"], 1, "{option}: {error}");
    }
}

#[test]
fn an_append_whose_input_has_ended_stores_all_of_it_despite_a_closed_output() {
    let dev = Dev::start(1, &[]);
    let (input, mut writer) = std::io::pipe().expect("a pipe");
    // With such headers the queue is full long before the input is read.
    let header = format!("--header=filler={}", "x".repeat(30_000));
    writer.write_all("a\n".repeat(1_000).as_bytes()).expect("written");
    drop(writer);

    let (reader, output) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut append = dev.command(&["append", "--acks", &header]);
    ended(append.stdin(input).stdout(output).stderr(Stdio::piped()).spawn().expect("starts")).expect(0);
    assert_eq!(dev.run(&["read"]).expect(0).text().lines().count(), 1_000);
}

#[test]
fn a_worker_stops_at_a_closed_output_and_uses_up_no_attempt() {
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--stream", "jobs"], b"1\n2\n3\n").expect(0);
    dev.run(&["stream", "close", "jobs"]).expect(0);
    let work = ["work", "jobs", "--cursor", "c", "--attempts", "1", "--"];

    // `yes` ends only by the closed pipe.
    let mut worker = start(&dev, &[&work[..], &["yes"]].concat());
    close_after_a_line(&mut worker);
    ended(worker).expect(1);

    let rest = dev.run(&[&work[..], &["cat"]].concat()).expect(0).text();
    let mut lines: Vec<&str> = rest.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["1", "2", "3"]);
}

#[test]
fn a_closed_output_hides_no_failure() {
    let dev = Dev::start(1, &[]);
    let other = tempdir().expect("a directory");
    let init = "graven init --dir . --node n1=127.0.0.1:1 --set wal.segment_bytes=64K";
    shell(other.path(), &dev.client, init).expect(0);
    let files = [dev.dir.join("ca.crt"), other.path().join("client.crt")].map(|file| file.display().to_string());

    run_without_reader(&dev, &["certs", "check", &files[0], &files[1]]).expect(5);
    let lost = run_without_reader(&dev, &["certs", "token", "ci", "--role", "read"]).expect(1);
    assert!(lost.stderr.contains("graven certs token revoke ci"), "{}", lost.stderr);
    assert_ne!(run_without_reader(&dev, &["backup", "-"]).code(), 0);
}

#[test]
fn an_empty_input_replaces_a_snapshot_only_on_request() {
    let dev = Dev::start(1, &[]);
    dev.put_snapshot("total", "0", b"55");
    let empty = dev.dir.join("empty");
    std::fs::write(&empty, "").expect("written");
    let put = ["snapshot", "put", "total", "--offset", "0"];
    let get = || dev.run(&["snapshot", "get", "total"]).expect(0).text();

    for input in ["-", "/dev/stdin", empty.to_str().expect("UTF-8")] {
        let refused = dev.run(&[&put[..], &[input]].concat()).expect(2);
        assert!(refused.stderr.contains("--allow-empty"), "{}", refused.stderr);
    }
    assert_eq!(get(), "55");

    dev.run(&[&put[..], &["--allow-empty"]].concat()).expect(0);
    assert_eq!(get(), "");
}

#[test]
fn a_key_with_a_command_takes_its_value_from_stdin() {
    let dev = Dev::start(1, &[]);
    let script = r#"printf host-1:80 | graven key put web - -- "$0" key get web"#;

    assert_eq!(shell(&dev.dir, &dev.client, script).expect(0).text(), "host-1:80\n");
}

#[test]
fn neither_a_benchmark_nor_a_hint_of_dev_writes_into_the_configured_cluster() {
    let dev = Dev::start(1, &[]);
    for benchmark in ["append", "http", "lock", "read", "stream"] {
        let refused = dev.run(&["bench", benchmark]).expect(2);
        assert!(refused.stderr.contains("--dev") && refused.stderr.contains("--live"), "{}", refused.stderr);
    }
    dev.run(&["bench", "read", "--records", "0"]).expect(0);

    let temp = tempdir().expect("a directory");
    let script = format!(
        r#"mkfifo said; "$0" dev --nodes 1 --base-port {} --set wal.segment_bytes=64K >/dev/null 2>said &
        {{ hint=$(grep -m1 '^  graven append') && echo trial | eval "${{hint%/etc/services}}"; kill $!; wait; }} <said"#,
        free_base_port(1)
    );
    assert_eq!(shell(temp.path(), &dev.client, &script).expect(0).text(), "0..0\n");

    assert_eq!(dev.run(&["read"]).expect(0).text(), "");
}
