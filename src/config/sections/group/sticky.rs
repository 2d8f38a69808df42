//! `[group.sticky]`: sticky sessions.

use std::sync::Arc;
use std::time::Duration;

use crate::reader::declare::Section as _;
use crate::reader::fields::{DAY, MINUTE, SECOND, Secret};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::{checked, host, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;

/// The longest time for which browsers keep a cookie.
pub const COOKIE_TTL_MAX: Duration = DAY.saturating_mul(400);

section! {
    /// Sticky sessions, by a cookie or by the client's address. A client stays with its first
    /// backend as long as that exists, is not in maintenance and not at a limit; a draining backend
    /// keeps its clients for a while.
    pub struct StickyConfig {
        /// Name of the cookie. Its value is a signed hash of the backend's id: it is valid on every
        /// node and after a restart, and clients cannot forge it to choose a backend. If a browser
        /// already has a cookie with this name and path from another group, this group adds a
        /// suffix to the name, so that the browser keeps both.
        cookie: Option<Arc<str>>, as cookie_name, like "weir";
        /// Key for the signature: at least 16 characters, the same on all nodes.
        secret: Option<Secret>, as secret, like "at least 16 characters, the same on all nodes";
        /// The lifetime of the cookie. Default: until the browser is closed.
        ttl: Option<Duration>, in SECOND..=COOKIE_TTL_MAX, like "30d";
        /// Browsers send the cookie only for this path and those below it. It is the path that
        /// clients use, before replace_path. Default: "/".
        path: Option<Arc<str>>, as cookie_path, like "/shop";
        /// Browsers send the cookie to this domain and its subdomains. Default: only to the host
        /// that has set it.
        domain: Option<Arc<str>>, as cookie_domain, like "example.org";
        /// Send the cookie over HTTPS only.
        secure: bool = false;
        /// Which cross-site requests carry the cookie. "none" needs secure = true.
        same_site: SameSite = SameSite::Lax;
        /// Use the client's address instead of a cookie. If a backend is added or removed, only the
        /// clients that it gains or loses move. While a backend is unavailable, each of its clients
        /// goes to one other backend, always the same.
        source: bool = false;
        /// The time for which clients stay with a draining backend. After that their new requests
        /// go to other backends, while requests in flight finish. "none": until the drain ends. The
        /// API and weir ctl can override it for a single drain.
        drain_timeout: Option<Duration> = Some(30 * MINUTE), in Duration::ZERO..=DAY;
    }
    then check
}

choices! {
    pub enum SameSite {
        /// Those that follow a link.
        Lax = "lax",
        /// None.
        Strict = "strict",
        /// All; browsers require `secure` with it.
        None = "none",
    }
}

fn check(sticky: &mut StickyConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    match (keys.get("cookie"), sticky.source) {
        (Some(_), true) => {
            let what = "cookie and source cannot be combined";
            reader.error(keys.place, what, "keep one of the two");
        }
        (None, false) => {
            let fix = "write cookie = \"NAME\", or source = true";
            reader.error(keys.place, "needs either cookie or source", fix);
        }
        (None, true) => {
            let what = "applies only to cookies";
            let fix = "remove it, or write cookie = \"NAME\" instead of source";
            sticky.reject(
                "secret ttl path domain secure same_site",
                keys,
                what,
                fix,
                reader,
            );
        }
        (Some(_), false) if keys.get("secret").is_none() => {
            let fix = "add secret = \"at least 16 characters, the same on all nodes\"";
            reader.missing(keys.place, "secret", fix);
        }
        (Some(_), false) => {}
    }
    if let (Some(written), SameSite::None, false) =
        (keys.get("same_site"), sticky.same_site, sticky.secure)
    {
        let fix = "write secure = true, or same_site = \"lax\"";
        reader.error(
            written.place,
            "is rejected by browsers unless secure is true",
            fix,
        );
    }
    let name = sticky.cookie.as_deref().unwrap_or_default();
    let is_scoped = sticky.domain.is_some() || sticky.path() != "/";
    if let Some(written) = keys.get("cookie")
        && name.starts_with("__Host-")
        && is_scoped
    {
        let what = "is rejected by browsers if it has a path or a domain";
        reader.error(written.place, what, "remove those, or the prefix __Host-");
    }
}

impl StickyConfig {
    /// Returns the path of the cookie.
    #[must_use]
    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or("/")
    }
}

fn cookie_path(text: &str) -> Result<Arc<str>, Complaint> {
    let sound = text.starts_with('/')
        && text.len() <= 1024
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b';');
    let fix = "write a path without spaces or ';', such as \"/shop\"";
    checked(text, sound, "is not a valid cookie path", fix)
}

/// Reads the domain of a cookie. Browsers ignore a leading dot.
fn cookie_domain(text: &str) -> Result<Arc<str>, Complaint> {
    host(text.strip_prefix('.').unwrap_or(text))
}

/// Checks that all browsers and servers accept the name of a cookie.
fn cookie_name(text: &str) -> Result<Arc<str>, Complaint> {
    let sound = (1..=64).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    let fix = "write letters, digits, '-' and '_' only";
    checked(text, sound, "is not a valid cookie name", fix)
}

fn secret(text: &str) -> Result<(), Complaint> {
    let fix = "write at least 16 random characters";
    match text.len() {
        16.. => Ok(()),
        _ => reject("is too short to prevent forged cookies", fix),
    }
}
