//! Notices changes of certificate files, and remembers why changed files are not in use.

use std::path::Path;

use super::credentials::read_small;
use super::{Reload, TlsError};

/// What the most recent reload found in a set of `N` files. Contents are compared, not timestamps,
/// so it does not matter how a file or a symbolic link was replaced.
pub(super) struct FileContents<const N: usize> {
    /// The contents of each file when it was last read, valid or not.
    contents: [Vec<u8>; N],
    /// Why the latest contents were rejected; `None` if they are in use.
    invalid: Option<String>,
    /// Why the files could not be read at the last reload; `None` if they were read.
    unreadable: Option<String>,
}

impl<const N: usize> FileContents<N> {
    pub(super) fn new(contents: [Vec<u8>; N]) -> FileContents<N> {
        FileContents { contents, invalid: None, unreadable: None }
    }

    /// Calls `replace` with the file contents in `read`, unless the same contents are already in
    /// use. Rejected contents are tried again, because a certificate may have become valid. If they
    /// fail with the same error, that error is not returned again.
    pub(super) fn reload(
        &mut self,
        read: Result<[Vec<u8>; N], TlsError>,
        replace: impl FnOnce(&[Vec<u8>; N]) -> Result<(), TlsError>,
    ) -> Result<Reload, TlsError> {
        self.unreadable = read.as_ref().err().map(ToString::to_string);
        let contents = read?;
        let is_same = self.contents == contents;
        if is_same && self.invalid.is_none() {
            return Ok(Reload::Unchanged);
        }

        let replaced = replace(&contents);
        let invalid = replaced.as_ref().err().map(ToString::to_string);
        if is_same && self.invalid == invalid {
            return Ok(Reload::Unchanged);
        }
        self.contents = contents;
        self.invalid = invalid;
        replaced.map(|()| Reload::Replaced)
    }

    /// Why the files are not in use; `None` if they are.
    pub(super) fn error(&self) -> Option<String> {
        self.unreadable.clone().or_else(|| self.invalid.clone())
    }
}

pub(super) fn read_all<const N: usize>(files: [&Path; N]) -> Result<[Vec<u8>; N], TlsError> {
    let mut contents = [const { Vec::new() }; N];
    for (content, file) in contents.iter_mut().zip(files) {
        *content = read_small(file)?;
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_files_are_used_once_they_have_become_valid() {
        let mut seen = FileContents::new([b"old".to_vec()]);
        let new = || Ok([b"new".to_vec()]);
        let too_early = |_: &[Vec<u8>; 1]| Err(TlsError::Empty { file: "node.crt".into() });
        assert!(seen.reload(new(), too_early).is_err());
        assert_eq!(seen.reload(new(), too_early).unwrap(), Reload::Unchanged);
        assert!(seen.error().is_some());

        assert_eq!(seen.reload(new(), |_| Ok(())).unwrap(), Reload::Replaced);
        assert_eq!(seen.error(), None);
        assert_eq!(seen.reload(new(), too_early).unwrap(), Reload::Unchanged);
    }
}
