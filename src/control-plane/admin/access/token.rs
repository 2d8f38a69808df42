//! The token of the admin address: from the configuration, or generated into a file that
//! `weir ctl` of the same user finds by the address.

use std::fs;
use std::hint::black_box;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use weir_config::Secret;
use weir_config::token_error;
use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text};
use weir_runtime::process::user::Permission;

/// Length from which a random token cannot be guessed at any rate.
const UNGUESSABLE_BYTES: usize = 32;

/// The token of an address or a user.
#[derive(Clone, PartialEq)]
pub(super) struct Token(Arc<str>);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(weir_config::HIDDEN)
    }
}

impl Token {
    /// Reports whether the token is so short that guesses must be limited.
    pub(super) fn is_short(&self) -> bool {
        self.0.len() < UNGUESSABLE_BYTES
    }

    /// Reports whether `shown` is this token.
    pub(super) fn is(&self, shown: &[u8]) -> bool {
        same(shown, self.0.as_bytes())
    }
}

/// Reads the token from the configuration, or from the file that it names.
pub(super) fn read(token: &weir_config::TokenSource) -> io::Result<Token> {
    match token {
        weir_config::TokenSource::Text(Secret(text)) => Ok(Token(Arc::clone(text))),
        weir_config::TokenSource::File(path) => token_from_file(path),
    }
}

pub(super) fn token_from_file(path: &Path) -> io::Result<Token> {
    let name = path.display();
    let text = read_text(path, SECRET_BYTES_MAX)
        .map_err(|error| io::Error::new(error.kind(), format!("token file {name}: {error}")))?;
    let line = text.lines().next().unwrap_or("").trim();
    match token_error(line) {
        Some(what) => Err(io::Error::other(format!("token file {name}: {what}"))),
        None => Ok(Token(Arc::from(line))),
    }
}

/// Generates the token of an address into the file at `path`, a new one at each start. A process
/// that has taken over the address keeps the token, so that clients can continue to use it.
pub(super) fn generate(path: &Path, is_taken_over: bool) -> io::Result<Token> {
    if is_taken_over && let Ok(token) = token_from_file(path) {
        return Ok(token);
    }
    let name = path.display();
    let token = random_token()?;
    write(path, &token).map_err(|error| {
        let error = Permission::Write.explain(error);
        let text =
            format!("cannot write the admin token to {name}: {error}; set [admin] token_file");
        io::Error::new(error.kind(), text)
    })?;
    tracing::info!(file = %name, "generated a token for the admin address");
    Ok(Token(Arc::from(token)))
}

/// Replaces a file by one that only its owner can read.
fn write(path: &Path, token: &str) -> io::Result<()> {
    let new = path.with_extension(std::process::id().to_string());
    let _ = fs::remove_file(&new);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)?;
    writeln!(file, "{token}")?;
    fs::rename(&new, path)
}

/// Returns 64 random hexadecimal digits.
///
/// # Errors
/// When the kernel has no random bytes.
pub fn random_token() -> io::Result<String> {
    let bytes: [u8; 32] = weir_runtime::random::bytes()?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Compares two strings in a time that does not depend on where they differ.
pub(super) fn same(shown: &[u8], token: &[u8]) -> bool {
    let mut differ = u8::from(shown.len() != token.len());
    for (index, byte) in shown.iter().enumerate() {
        differ |= byte ^ token[index % token.len()];
    }
    black_box(differ) == 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_the_whole_token_is_the_token() {
        let token = b"0123456789abcdef";
        assert!(same(token, token));
        for shown in [
            "",
            "0",
            "0123456789abcde",
            "0123456789abcdef0",
            "0123456789abcdeg",
        ] {
            assert!(!same(shown.as_bytes(), token), "{shown}");
        }
        assert!(!same(&token.repeat(2), token));
    }

    #[test]
    fn generated_token_is_new_at_each_start_and_kept_by_an_upgrade() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("127.0.0.1:9901.token");
        let first = generate(&path, true).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(generate(&path, true).unwrap().is(first.0.as_bytes()));
        let second = generate(&path, false).unwrap();
        assert!(!second.is(first.0.as_bytes()));
        assert!(token_from_file(&path).unwrap().is(second.0.as_bytes()));
    }

    #[test]
    fn a_token_file_has_it_in_its_first_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            read(&weir_config::TokenSource::File(path.clone()))
        };
        let token = read("0123456789abcdef\nrest\n").unwrap();
        assert_eq!(&*token.0, "0123456789abcdef");
        let short = read("short\n").err().unwrap().to_string();
        assert!(short.contains("16 to 512"), "{short}");
        fs::remove_file(&path).unwrap();
        let missing = super::read(&weir_config::TokenSource::File(path.clone()));
        assert!(missing.err().unwrap().to_string().contains("token file"));
    }
}
