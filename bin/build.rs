//! Passes the path of git's reflog to `main.rs`, so that `graven --version` can name the last
//! commit.
//!
//! `main.rs` includes the reflog, so cargo recompiles only `main.rs` when the reflog changes. A new
//! commit thus relinks one program, and does not recompile the library or its dependents.

use std::fs;
use std::path::{Path, PathBuf};

fn main() {
    println!("cargo::rustc-check-cfg=cfg(in_checkout)");
    println!("cargo::rerun-if-changed=build.rs");
    let Some(git) = std::env::var_os("CARGO_MANIFEST_DIR").and_then(|dir| git_directory(&Path::new(&dir).join("..")))
    else {
        return;
    };

    let reflog = git.join("logs/HEAD");
    // Make cargo rerun this script if the sources are moved out of the git checkout. To that end,
    // watch a git file, which is missing after such a move. The file must not change with commits,
    // or each commit would cause a rebuild.
    let Some(lasting) =
        ["commondir", "description", "config"].map(|name| git.join(name)).into_iter().find(|file| file.exists())
    else {
        return;
    };

    if reflog.exists() {
        println!("cargo::rerun-if-changed={}", lasting.display());
        println!("cargo::rustc-env=GRAVEN_REFLOG={}", reflog.display());
        println!("cargo::rustc-cfg=in_checkout");
    }
}

/// Git's directory for the checkout at `root`. In a linked worktree, `.git` is a file that names
/// it.
fn git_directory(root: &Path) -> Option<PathBuf> {
    let git = root.join(".git");
    if git.is_dir() {
        return Some(git);
    }
    let text = fs::read_to_string(git).ok()?;
    Some(root.join(text.strip_prefix("gitdir: ")?.trim_end()))
}
