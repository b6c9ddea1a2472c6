//! The options and findings about zones. `tests/links` moves leaders and consumers between them.

use serde_json::Value;

use crate::common::{Dev, run, wait_for};
use crate::member::new_node;

#[test]
fn init_refuses_zones_that_make_no_sense_and_creates_nothing() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().to_str().expect("UTF-8");

    for (options, cause) in [
        (&["--zone", "n2=a"][..], "not one of the nodes"),
        (&["--zone", "n1=a", "--zone", "n1=b"], "two zones"),
        (&["--zone", "n1=a b"], "letters, digits"),
        (&["--zone", "a"], "NAME=ZONE"),
        (&["--set", "raft.leader_zones=[\"\"]"], "raft.leader_zones"),
    ] {
        let refused = run([&["init", "--dir", dir, "--node", "n1=127.0.0.1:1"], options].concat()).expect(2);
        assert!(refused.stderr.contains(cause), "{options:?}: {}", refused.stderr);
        assert!(!temp.path().join("n1").exists());
    }
}

#[test]
fn a_configured_zone_overrides_an_assigned_one() {
    let mut dev = Dev::start(1, &[]);
    let address = new_node(&mut dev, "n2");
    let add = |dev: &Dev, zone| dev.run(&["member", "add", "n2", "--address", &address, "--zone", zone]);
    let zone_of_n2 =
        |dev: &Dev| wait_for("the zone of n2", || dev.status()["nodes"][1]["zone"].as_str().map(str::to_owned));

    add(&dev, "assigned").expect(0);
    add(&dev, "assigned").expect(0);
    assert!(add(&dev, "other").expect(4).stderr.contains("has the zone assigned"));
    assert_eq!(zone_of_n2(&dev), "assigned");
    assert_eq!(dev.status()["nodes"][0].get("zone"), Some(&Value::Null));

    dev.kill("n2");
    let config = std::fs::read_to_string(dev.config("n2")).expect("readable");
    std::fs::write(dev.config("n2"), format!("zone = \"configured\"\n{config}")).expect("writable");
    dev.start_node("n2");
    assert_eq!(zone_of_n2(&dev), "configured");
    assert!(add(&dev, "assigned").expect(4).stderr.contains("has the zone configured"));
}
