//! Reads the old configuration and the files that it names.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use weir_base::text::without_byte_order_marks;
use weir_tls::{CaBundle, Certificate};

const FILE_BYTES_MAX: u64 = 32 << 20;

/// Reads a regular file; bytes that are not UTF-8 are replaced.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    #[cfg(test)]
    if crate::tests::fuzz::is_running() {
        return crate::tests::fuzz::read(path);
    }
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut bytes = Vec::new();
    let mut limited = File::open(path)?.take(FILE_BYTES_MAX + 1);
    limited.read_to_end(&mut bytes)?;
    if limited.limit() == 0 {
        return Err(io::Error::other("larger than 32 MiB"));
    }
    let text = String::from_utf8_lossy(&bytes);
    Ok(without_byte_order_marks(text.into()))
}

/// Finds the files that a configuration names.
pub(crate) struct ConfigDirectory {
    /// The absolute path of the directory of the main file.
    path: PathBuf,
}

impl ConfigDirectory {
    pub(crate) fn for_file(file: &Path) -> ConfigDirectory {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        ConfigDirectory {
            path: file.parent().unwrap_or(&file).to_owned(),
        }
    }

    /// Returns the absolute path of a file. In a copy of /etc/nginx or /etc/haproxy, the paths
    /// that lead there lead to the copy, if that has the file.
    pub(crate) fn find(&self, path: &str) -> PathBuf {
        const HOMES: [&str; 4] = [
            "/etc/nginx/",
            "/etc/haproxy/",
            "/usr/local/etc/nginx/",
            "/usr/local/etc/haproxy/",
        ];
        let inside = HOMES.iter().find_map(|home| path.strip_prefix(home));
        let copy = inside.map(|inside| self.path.join(inside));
        copy.filter(|copy| !matching(copy).is_empty())
            .unwrap_or_else(|| self.path.join(path))
    }
}

pub(crate) fn has_wildcard(path: &str) -> bool {
    path.contains(['*', '?', '['])
}

/// Returns the existing paths that match a pattern with wildcards, in the order of their names.
pub(crate) fn matching(pattern: &Path) -> Vec<PathBuf> {
    const PATHS_MAX: usize = 100_000;
    #[cfg(test)]
    if crate::tests::fuzz::is_running() {
        return Vec::new();
    }
    let mut paths = vec![PathBuf::new()];
    for part in pattern {
        let text = part.to_string_lossy();
        if !has_wildcard(&text) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let expression = regex::escape(&text)
            .replace(r"\*", ".*")
            .replace(r"\?", ".")
            .replace(r"\[!", "[^")
            .replace(r"\[", "[")
            .replace(r"\]", "]")
            .replace(r"\-", "-");
        let Ok(expression) = regex::Regex::new(&format!("^{expression}$")) else {
            return Vec::new();
        };
        let entries = paths.iter().filter_map(|path| fs::read_dir(path).ok());
        let found = entries.flatten().flatten().filter(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            expression.is_match(&name) && (!name.starts_with('.') || text.starts_with('.'))
        });
        paths = found.map(|entry| entry.path()).take(PATHS_MAX).collect();
        paths.sort();
    }
    paths.retain(|path| path.exists());
    paths
}

fn read_named(path: &Path) -> Result<String, String> {
    read(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Checks a certificate and its key as `weir check` does, and returns its host names.
pub(crate) fn check_certificate(certificate: &Path, key: &Path) -> Result<Vec<Box<str>>, String> {
    let chain = read_named(certificate)?;
    let key = read_named(key)?;
    let parsed = Certificate::from_pem(chain.as_bytes(), key.as_bytes());
    parsed
        .map(|certificate| certificate.names)
        .map_err(|error| format!("{}: {error}", certificate.display()))
}

/// Checks a file of CA certificates in the same way as `weir check`.
pub(crate) fn check_ca_bundle(path: &Path) -> Result<(), String> {
    let parsed = CaBundle::from_pem(read_named(path)?.as_bytes());
    parsed
        .map(drop)
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// Checks a file with revocation lists as `weir check` does.
pub(crate) fn check_revocations(path: &Path) -> Result<(), String> {
    let parsed = weir_tls::Revocations::from_pem(read_named(path)?.as_bytes());
    parsed
        .map(drop)
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns random bytes, for salts and the keys of cookies.
pub(crate) fn random() -> Option<[u8; 16]> {
    weir_runtime::random::bytes().ok()
}
