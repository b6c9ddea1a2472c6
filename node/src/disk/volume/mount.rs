//! The mount that holds a path. It is found by its id, because mounts can hide each other.

use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mount {
    /// `MAJOR:MINOR` of the file system, which all its mounts and subvolumes share.
    pub number: String,
    /// The mount point.
    pub point: PathBuf,
    /// The type of the file system.
    pub filesystem: String,
    /// The device or other source that was mounted.
    pub source: String,
    /// The options of the mount and of the file system, separated by commas.
    pub options: String,
}

impl Mount {
    /// The mount that the kernel reaches through `path`.
    #[must_use]
    pub fn of(path: &Path) -> Option<Mount> {
        let opened = rustix::fs::open(path, WITHOUT_ACCESS | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();

        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        String::from_utf8_lossy(&mounts).lines().find(|line| line.split(' ').next() == Some(id)).and_then(Mount::parse)
    }

    fn parse(line: &str) -> Option<Mount> {
        let (left, right) = line.split_once(" - ")?;
        let &[_, _, number, _, point, of_mount, ..] = Vec::from_iter(left.split(' ')).as_slice() else { return None };
        let &[filesystem, source, of_filesystem, ..] = Vec::from_iter(right.split(' ')).as_slice() else { return None };

        let mut options = Vec::from_iter(of_mount.split(','));
        for option in of_filesystem.split(',') {
            if !options.contains(&option) {
                options.push(option);
            }
        }
        Some(Mount {
            number: number.to_owned(),
            point: unescape(point).into(),
            filesystem: filesystem.to_owned(),
            source: unescape(source),
            options: options.join(","),
        })
    }

    pub(super) fn has_option(&self, wanted: &str) -> bool {
        self.options.split(',').any(|option| option == wanted)
    }

    /// The value of the option `NAME=PATH`.
    pub(super) fn path_option(&self, name: &str) -> Option<PathBuf> {
        let value = self.options.split(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))?;
        Some(unescape(value).into())
    }
}

/// Decodes the octal escapes for blanks, commas and backslashes in mountinfo.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                plain.push(char::from(byte));
                plain.push_str(&part[3..]);
            }
            None => {
                plain.push('\\');
                plain.push_str(part);
            }
        }
    }
    plain
}

/// Opens a path without the right to read it, and without waiting for a pipe's other end.
#[cfg(target_os = "linux")]
const WITHOUT_ACCESS: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const WITHOUT_ACCESS: OFlags = OFlags::NONBLOCK;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_escaped_paths_and_two_lists_of_options() {
        let line = r"32 27 0:31 / /with\040blank rw,relatime shared:1 - overlay none rw,upperdir=/a\054b,volatile";
        let mount = Mount::parse(line).expect("valid");

        assert_eq!((mount.number.as_str(), mount.point.as_path()), ("0:31", Path::new("/with blank")));
        assert_eq!((mount.filesystem.as_str(), mount.source.as_str()), ("overlay", "none"));
        assert_eq!(mount.options, r"rw,relatime,upperdir=/a\054b,volatile");
        assert_eq!(mount.path_option("upperdir"), Some("/a,b".into()));
        assert_eq!(Mount::parse("1 2 3 - x"), None);
    }
}
