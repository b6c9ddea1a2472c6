//! The programs of docs/use/library.md and docs/use/embedding.md, which are also the examples
//! `client` and `counter`.

use crate::common::Dev;
use crate::readme::blocks;

#[path = "../../examples/client.rs"]
#[allow(dead_code, reason = "only the example has a use for `main`")]
mod client;
#[path = "../../examples/counter.rs"]
#[allow(dead_code, reason = "only the example has a use for `main`")]
mod counter;

const PAGE: &str = include_str!("../../../docs/use/library.md");
const EMBEDDING: &str = include_str!("../../../docs/use/embedding.md");
const README: &str = include_str!("../../../README.md");
const LIBRARY: &str = include_str!("../../src/lib.rs");
const CLIENT: &str = include_str!("../../examples/client.rs");
const COUNTER: &str = include_str!("../../examples/counter.rs");

#[test]
fn the_page_has_the_programs_that_are_tested() {
    // A page omits the module documentation of an example. This test needs access to its main
    // function.
    let program = |example: &str| example.splitn(3, '\n').nth(2).expect("a program").replace("pub(crate) ", "");
    assert_eq!(blocks(PAGE, "rust"), [program(CLIENT)]);

    // The counter's test is in a later section.
    let programs = blocks(EMBEDDING, "rust");
    let test = programs.iter().find(|block| block.starts_with("#[cfg(test)]")).expect("a test");
    assert_eq!(format!("{}\n{test}", programs[0]), program(COUNTER));
}

/// The README has no complete program. The crate's documentation has the same lines, and is
/// compiled.
#[test]
fn the_calls_of_the_readme_are_those_of_a_program_that_compiles() {
    for line in blocks(README, "rust")[0].lines() {
        let code = line.replace("graven::", "");
        assert!(LIBRARY.contains(&code), "{code}");
    }
}

#[test]
fn the_client_runs_twice() {
    let dev = Dev::start(3, &[]);
    let config = graven::ClientConfig::load(&dev.client).expect("a client's configuration");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = graven::Client::connect(config).await.expect("connected");
        for _ in 0..2 {
            client::report(&client).await.expect("it ends well");
        }
        let cursor = client.cursor("report").get().await.expect("a cursor");
        assert_eq!(cursor, Some(2 * 1004), "all records were read");
    });
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;
    use crate::common::free_base_port;

    #[test]
    fn the_embedded_nodes_go_on_from_their_logs() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("nodes");
        // The example adds 10 for its first node.
        let port = free_base_port(3) - 10;
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let count = || runtime.block_on(counter::count_to_100(&dir, port)).expect("a sum");
        assert_eq!([count(), count()], [5050, 10_100]);
    }
}
