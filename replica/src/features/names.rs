//! The names of cursors, snapshots and tokens, which several features check.

use graven_protocol::ErrorCode;

use crate::effect::Rejection;

/// Maximum length of a snapshot or cursor name. Names appear in file headers, on command lines and
/// in printed tables.
pub const NAME_BYTES_MAX: usize = 64;

/// Whether a snapshot name is valid: 1 to 64 letters, digits, `.`, `_` and `-`, not starting with a
/// dot or a dash.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) && !name.starts_with(['.', '-'])
}

pub(crate) fn check_name(name: &str) -> Result<(), Rejection> {
    let message = "a cursor's name has 1 to 64 letters, digits, dots, dashes and underscores, and does not begin with \
                   a dot or a dash";
    if is_name(name) { Ok(()) } else { Err(Rejection::refused(ErrorCode::Usage, message)) }
}

/// The id of a cursor's stream, and the cursor's name.
pub type CursorKey = (u64, String);
