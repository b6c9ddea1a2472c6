//! The `graven` command. Its code is in the crate `graven-cli`.

use graven::cli::Commit;

/// mimalloc takes a tenth less processor time per record than glibc's allocator. See
/// `docs/decisions/layout.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The commit that this program was built from. `build.rs` supplies the path of git's reflog.
#[cfg(in_checkout)]
const COMMIT: Commit = Commit::last_in(include_bytes!(env!("GRAVEN_REFLOG")));
#[cfg(not(in_checkout))]
const COMMIT: Commit = Commit::last_in(b"");

fn main() -> std::process::ExitCode {
    graven::cli::main(&COMMIT)
}
