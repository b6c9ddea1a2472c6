//! Log files of the nodes. Each node's stderr is written to three rotated files of bounded size.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncReadExt};

/// A log file that is renamed to `NAME.1`, then `NAME.2`, when it is full.
pub(crate) struct RotatingLog {
    path: PathBuf,
    file: File,
    written: u64,
    limit: u64,
}

/// Size at which a log file is rotated. The three kept files cover a few days, or a few hours if
/// there are many errors.
const FILE_BYTES: u64 = 16 << 20;
/// Number of kept files: `graven.log`, `graven.log.1` and `graven.log.2`.
const FILES: u32 = 3;

impl RotatingLog {
    pub(crate) fn open(path: &Path) -> io::Result<RotatingLog> {
        RotatingLog::with_limit(path, FILE_BYTES)
    }

    fn with_limit(path: &Path, limit: u64) -> io::Result<RotatingLog> {
        let file = graven_wal::owner::open_or_create(path, fs::OpenOptions::new().append(true).mode(0o644))?;
        let written = file.metadata()?.len();
        Ok(RotatingLog { path: path.to_owned(), file, written, limit })
    }

    /// Appends `bytes`, after rotating the file if the bytes do not fit. One write is never split
    /// across files.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.written > 0 && self.written + bytes.len() as u64 > self.limit {
            self.rotate()?;
        }
        self.file.write_all(bytes)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let numbered = |number: u32| {
            let mut name = self.path.clone().into_os_string();
            if number > 0 {
                name.push(format!(".{number}"));
            }
            PathBuf::from(name)
        };
        for number in (0..FILES - 1).rev() {
            match fs::rename(numbered(number), numbered(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        *self = RotatingLog::with_limit(&self.path, self.limit)?;
        Ok(())
    }
}

/// Copies a node's output `from` into its log file. Keeps reading to the end even if the log file
/// cannot be written, because a full pipe would block the node.
pub(crate) async fn pump(mut from: impl AsyncRead + Unpin, mut log: RotatingLog) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        let _ = log.write(&buffer[..read]);
    }
}

/// The last non-blank line of the file at `path`.
pub(crate) fn last_line(path: &Path) -> Option<String> {
    let text = fs::read(path).ok()?;
    let text = String::from_utf8_lossy(&text[text.len().saturating_sub(4096)..]).into_owned();
    text.lines().rev().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_three_files_are_kept() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("graven.log");
        let mut log = RotatingLog::with_limit(&path, 100).expect("a log");
        for number in 0..50 {
            log.write(format!("line number {number:>8}\n").as_bytes()).expect("written");
        }
        let mut names: Vec<_> =
            fs::read_dir(dir.path()).expect("list").map(|e| e.expect("entry").file_name()).collect();
        names.sort();
        assert_eq!(names, ["graven.log", "graven.log.1", "graven.log.2"]);
        for name in names {
            assert!(fs::metadata(dir.path().join(name)).expect("meta").len() <= 100);
        }
        assert_eq!(last_line(&path).as_deref(), Some("line number       49"));
        let reopened = RotatingLog::with_limit(&path, 100).expect("again");
        assert!(reopened.written > 0, "goes on where it was");
    }
}
