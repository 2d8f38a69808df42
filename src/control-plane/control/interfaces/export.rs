//! Exports the configuration in effect as a configuration file. Reads it from such a file and its
//! store, from a store alone, or from a running node.
//!
//! A store that a running node has open cannot be read by another process; query the node instead.

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use weir_config::Config;
use weir_document::{
    Document, Salvage, Section, Split, Vault, inherit_secrets, to_movable_toml, to_toml,
    without_secrets,
};
use weir_host::admin_paths;
use weir_host::admin_tls::AdminConnector;
use weir_runtime::clock::unix_time;
use weir_store::{Embedded, StoreError};

use crate::cluster;
use crate::startup::bootstrap::records;
use crate::startup::first_document::check_store_is_new;

/// Timeout for connecting to a node, and for each read from it.
const PATIENCE: Duration = Duration::from_secs(30);

/// Maximum size of a response.
const RESPONSE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Exports the configuration of a validated file and the store that it names.
///
/// # Errors
/// If the store cannot be read, or has secrets that are requested and cannot be decrypted.
pub fn from_file(file: Split, config: &Config, with_secrets: bool) -> io::Result<String> {
    let Split { process, document } = file;
    let stored = match &config.store {
        Some(store) if store.path.exists() => Some(stored(&store.path)?),
        _ => None,
    };
    let document = match stored {
        Some(stored) if !stored.is_empty() => inherit_secrets(stored, &document),
        _ => {
            check_store_is_new(config).map_err(io::Error::other)?;
            document
        }
    };
    if !with_secrets {
        return Ok(from_document(&process, &document, false));
    }
    let vault = cluster::load_vault(config.cluster.as_ref())?;
    let document = document.opened(&vault).map_err(io::Error::other)?;
    Ok(from_document(&process, &document, true))
}

/// Exports a configuration whose relative paths start at the working directory.
#[must_use]
pub fn from_document(process: &Section, document: &Document, with_secrets: bool) -> String {
    let directory = env::current_dir().unwrap_or_default();
    let damage = document.damage.descriptions();
    let warnings: String = damage
        .map(|text| format!("# Incomplete, because the store is damaged: {text}\n"))
        .collect();
    let document = document.for_export(unix_time());
    let text = if with_secrets {
        to_movable_toml(process, &document, &directory)
    } else {
        let process = without_secrets(process);
        to_movable_toml(&process, &document.without_secrets(), &directory)
    };
    warnings + &text
}

/// Exports the content of a store.
///
/// # Errors
/// If the store cannot be read, or if secrets are requested and are encrypted: only the node's
/// configuration file names the keys.
pub fn from_store(path: &Path, with_secrets: bool) -> io::Result<String> {
    // Fails if the store does not exist, because opening it would create it.
    fs::metadata(path).map_err(|error| error_at(path, &error))?;
    let document = if with_secrets {
        stored(path)?.opened(&Vault::default()).map_err(|error| {
            let what = format!("{error}; use the node's file: weir export -c FILE");
            error_at(path, &what)
        })?
    } else {
        stored(path)?.without_secrets()
    };
    Ok(to_toml(&Section::new(), &document.for_export(unix_time())))
}

fn stored(path: &Path) -> io::Result<Document> {
    let store = Embedded::open(path).map_err(|error| match error {
        StoreError::Busy => error_at(path, &"a running weir has it open; use --admin"),
        other => error_at(path, &other),
    })?;
    let content = store.read_all().map_err(|error| error_at(path, &error))?;
    let document = Salvage::read(records(&content), &Document::default()).into_document();
    if document.damage.loses_settings() {
        return Document::from_records(records(&content)).map_err(|error| error_at(path, &error));
    }
    // Even a document that can be read may have invalid states of backends.
    Ok(document)
}

fn error_at(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// Exports the configuration in effect at a node, through its admin interface. `admin` is the
/// address and port of that interface, or the path of its unix socket. For each argument that is
/// `None`, the environment variable of `weir ctl` applies.
///
/// # Errors
/// If the node cannot be reached or rejects the request.
pub fn from_node(
    admin: Option<&str>,
    token_file: Option<&Path>,
    ca_file: Option<&Path>,
    with_secrets: bool,
) -> io::Result<String> {
    let place = admin
        .map(str::to_owned)
        .or_else(|| env::var("WEIR_ADMIN").ok())
        .unwrap_or_else(|| admin_paths::socket_of_node().to_string_lossy().into_owned());
    let admin = place.strip_prefix("unix:").unwrap_or(&place);
    let token = match token_file {
        Some(path) => Some(read_token(path)?),
        None => env::var("WEIR_TOKEN").ok(),
    };
    fetch(admin, token, ca_file, with_secrets)
}

fn read_token(path: &Path) -> io::Result<String> {
    let text = fs::read_to_string(path).map_err(|error| error_at(path, &error))?;
    Ok(text.lines().next().unwrap_or("").trim().to_owned())
}

/// Requests the export from the admin interface at an address or a path.
fn fetch(
    admin: &str,
    token: Option<String>,
    ca_file: Option<&Path>,
    with_secrets: bool,
) -> io::Result<String> {
    let (scheme, address) = admin
        .trim_end_matches('/')
        .split_once("://")
        .unwrap_or(("", admin));
    let response = if address.contains('/') {
        UnixStream::connect(admin).and_then(|stream| {
            stream.set_read_timeout(Some(PATIENCE))?;
            request(stream, token, with_secrets)
        })
    } else {
        connect(address).and_then(|stream| {
            stream.set_read_timeout(Some(PATIENCE))?;
            let peer = stream.peer_addr()?;
            let own = stream.local_addr()?;
            let token = token.or_else(|| admin_paths::token_of_node(peer, own));
            if scheme.eq_ignore_ascii_case("https") {
                let stream = AdminConnector::new(address, ca_file)?.wrap(stream)?;
                return request(stream, token, with_secrets);
            }
            request(stream, token, with_secrets)
        })
    }
    .map_err(|error| io::Error::new(error.kind(), format!("{admin}: {error}")))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.split(' ').nth(1).unwrap_or("");
    match status {
        "200" if content_length(head).is_some_and(|length| length != body.len()) => Err(
            io::Error::other(format!("{admin}: the response is incomplete")),
        ),
        "200" => Ok(body.to_owned()),
        "403" if with_secrets => Err(io::Error::other(format!(
            "{admin}: an export with secrets needs the role admin"
        ))),
        "401" => Err(io::Error::other(format!(
            "{admin}: token missing or wrong, use --token-file FILE"
        ))),
        _ => Err(io::Error::other(format!(
            "{admin}: returned status {status:?}"
        ))),
    }
}

fn content_length(head: &str) -> Option<usize> {
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    let (_, length) = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"))?;
    length.trim().parse().ok()
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let addresses = admin_paths::address_of_node(address).to_socket_addrs()?;
    let mut last = io::Error::other("no such address");
    for address in addresses {
        match TcpStream::connect_timeout(&address, PATIENCE) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn request(
    mut stream: impl Read + Write,
    token: Option<String>,
    with_secrets: bool,
) -> io::Result<String> {
    let query = if with_secrets { "?secrets=true" } else { "" };
    let authorization = token
        .map(|token| format!("Authorization: Bearer {token}\r\n"))
        .unwrap_or_default();
    write!(
        stream,
        "GET /v1/export{query} HTTP/1.0\r\nHost: localhost\r\n{authorization}\r\n"
    )?;
    let mut response = String::new();
    stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_string(&mut response)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Responds to one request at `path` with a body that claims to have this length.
    fn serve_once(path: &Path, body: &str, length: usize) {
        let listener = UnixListener::bind(path).unwrap();
        let response = format!("HTTP/1.0 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(&stream).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}
            stream.write_all(response.as_bytes()).unwrap();
        });
    }

    #[test]
    fn truncated_export_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("admin.sock");
        serve_once(&path, "workers = 1\n", 100);
        let error = fetch(path.to_str().unwrap(), None, None, true).unwrap_err();
        assert!(error.to_string().contains("incomplete"), "{error}");
    }
}
