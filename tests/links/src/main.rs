//! Runs the link emulator in this network namespace, until stdin ends.

fn main() -> Result<(), String> {
    graven_links::serve()
}
