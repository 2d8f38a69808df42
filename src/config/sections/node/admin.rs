//! `[admin]`: the admin interface.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::reader::address::listen;
use crate::reader::declare::{Field, Names, Shown};
use crate::reader::fields::Secret;
use crate::reader::form::ValueForm;
use crate::reader::macros::{choices, one_of, section};
use crate::reader::problem::Reader;
use crate::reader::references::unique;
use crate::reader::text::{self, host, reject, token};
use crate::reader::units::Complaint;
use crate::reader::value::{Data, Value};

section! {
    /// The admin interface: the dashboard at /, /metrics, /ready, and the API under /v1. Without
    /// this section there is only the default unix socket, and weir starts even if it cannot open
    /// it. If the configuration has a user, only root may then use the socket, because
    /// applications may run as that user, too.
    pub struct Admin {
        /// A unix socket that only the owner of the process (and root) may use, or false for none.
        /// Default: /run/weir/admin.sock. For a user other than root and outside of systemd it is
        /// in $XDG_RUNTIME_DIR/weir; without that variable and without access to /run/weir, it is
        /// in /tmp/weir-UID. Of several nodes of a user, the first one gets the default socket.
        unix: Option<AdminSocket>, like "/run/weir/admin.sock";
        /// A TCP address, which a browser needs. Everything under /v1 requires a token there, even
        /// on loopback.
        address: Option<SocketAddr>, as tcp_address, like "127.0.0.1:9901";
        token: Option<TokenSource>;
        /// Host names by which browsers and scrapers reach the admin interface. IP addresses and
        /// localhost always work. Requests for any other name are rejected, to prevent DNS
        /// rebinding.
        host_names: Vec<Arc<str>>, as host, like ["weir1.example.org"];
        /// An address for supervisors and Prometheus. It serves only /live, /ready and /metrics,
        /// without a token.
        health_address: Option<SocketAddr>, like "127.0.0.1:9903";
        /// Detail of the backend metrics in /metrics. With "backend" and ten thousand backends, the
        /// page has a size of 23 MB.
        metrics_detail: MetricsDetail = MetricsDetail::Backend;
        tls: Option<AdminTls>;
        users["user"]: Vec<AdminUser>;
    }
    then check
}

section! {
    /// TLS for the admin address, which then accepts only HTTPS. It does not apply to
    /// health_address. A reload reads the files again.
    pub struct AdminTls {
        /// A PEM file with the certificate, followed by the intermediate certificates.
        cert_file: PathBuf, like "/etc/weir/admin.pem";
        /// A PEM file with the private key. Default: cert_file.
        key_file: Option<PathBuf>, like "/etc/weir/admin.key";
    }
}

section! {
    /// A person or program with a token of its own. The token of [admin] stays valid, with the role
    /// admin. A reload adds, changes and removes users.
    pub struct AdminUser {
        /// The author of its changes in the history and the log.
        name: Arc<str>, as text::name, like "deploy";
        /// The permissions of the user.
        role: AdminRole = AdminRole::Viewer;
        /// A file with the token in its first line: 16 to 512 visible ASCII characters.
        token_file: PathBuf, like "/etc/weir/deploy.token";
    }
}

choices! {
    /// The permissions of a user. Each role includes those before it.
    pub enum AdminRole {
        /// May read everything except secrets, and plan changes.
        Viewer = "viewer",
        /// May also change the state and weight of backends, and close connections.
        Operator = "operator",
        /// May do everything.
        Admin = "admin",
    }
}

impl AdminRole {
    /// Reports whether this role has all permissions of another.
    #[must_use]
    pub fn includes(self, other: AdminRole) -> bool {
        self as u8 >= other as u8
    }
}

fn check(_: &mut Admin, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(users) = keys.get("user") {
        unique(users, "name", "user", reader);
    }
    if keys.get("tls").is_some() && keys.get("address").is_none() {
        reader.missing(keys.place, "address", "add address = \"0.0.0.0:9901\"");
    }
}

/// The unix socket of the admin interface, if it is not the default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminSocket {
    Off,
    Path(PathBuf),
}

impl AdminSocket {
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            AdminSocket::Off => None,
            AdminSocket::Path(path) => Some(path),
        }
    }
}

impl Field for AdminSocket {
    type Rule = ();

    const IS_PATH: bool = true;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match value.data {
            Data::Boolean(false) => Some(AdminSocket::Off),
            _ => PathBuf::read(value, None, reader).map(AdminSocket::Path),
        }
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            AdminSocket::Off => Some(Shown::Value(false.into())),
            AdminSocket::Path(path) => path.show(names),
        }
    }

    fn placeholder() -> Self {
        AdminSocket::Off
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        vec![ValueForm::String, ValueForm::Boolean(Some(false))]
    }
}

/// Checks a TCP address. A path, which other programs and weir ctl take in its place, has a key of
/// its own.
fn tcp_address(text: &str) -> Result<SocketAddr, Complaint> {
    let path = text.strip_prefix("unix:").unwrap_or(text);
    if path.starts_with('/') {
        reject("is a unix socket", format!("write unix = {path:?} instead"))
    } else {
        listen(text)
    }
}

one_of! {
    /// The source of the admin token.
    #[derive(Eq)]
    pub enum TokenSource {
        /// The token itself: 16 to 512 visible ASCII characters. Without a token weir generates one
        /// at each start and writes it to /run/weir/ADDRESS.token, where weir ctl finds it.
        Text(Secret) = "token", as token, like "a-long-random-text";
        /// Instead of token: a file with the token in its first line. A reload applies a new token
        /// from either key, and ends its sessions of the dashboard.
        File(PathBuf) = "token_file", like "/etc/weir/token";
    }
}

choices! {
    /// The granularity of metrics about backends.
    pub enum MetricsDetail {
        /// One series per backend.
        Backend = "backend",
        /// Sums per group.
        Group = "group",
        /// No metrics about backends.
        Listener = "listener",
    }
}
