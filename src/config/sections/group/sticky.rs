//! `[group.sticky]`: sticky sessions.

use std::sync::Arc;
use std::time::Duration;

use crate::reader::declare::{Field, Names, Section as _, Shown};
use crate::reader::fields::{DAY, MINUTE, SECOND, Secret};
use crate::reader::form::ValueForm;
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::{checked, field_name, host, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;
use crate::sections::rules::changeable;

/// The longest time for which browsers keep a cookie.
pub const COOKIE_TTL_MAX: Duration = DAY.saturating_mul(400);

/// Maximum number of secrets. Each may cost a signature for each session id in a request.
const SECRETS_MAX: usize = 4;

section! {
    /// Sticky sessions, by a cookie of weir, the application's session id, or the client's address.
    /// A client stays with its first backend as long as that is usable, and waits for it if it is
    /// full. A draining backend keeps its clients for a while.
    pub struct StickyConfig {
        /// Name of the cookie. Its value is a signed hash of the backend's id: it is valid on every
        /// node and after a restart, and clients cannot forge it to choose a backend. If a browser
        /// already has a cookie with this name and path from another group, this group adds a
        /// suffix to the name, so that the browser keeps both.
        cookie: Option<Arc<str>>, as cookie_name, like "weir";
        /// Key for the signature: at least 16 characters, the same on all nodes. To replace it
        /// without ending sessions, write a list of up to four: the first signs, and all are
        /// accepted.
        secret: Option<StickySecrets>, as secret,
            like "at least 16 characters, the same on all nodes";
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
        /// Move a client to another backend if its own is full, or has failed a request that is
        /// retried. For applications that lose nothing but a warm cache by that.
        spill_over: bool = false;
        session: Option<SessionField>;
    }
    then check
}

section! {
    /// Follow the session id that the application issues, instead of setting a cookie. weir puts a
    /// signed mark of the backend before the id in responses, and removes it from requests. An id
    /// without a valid mark is forwarded as it is, to any backend. It needs the secret of
    /// [group.sticky].
    pub struct SessionField {
        /// The header that has the id, in responses and in requests.
        header: Option<Arc<str>>, as changeable, like "mcp-session-id";
        /// The cookie that has the id.
        cookie: Option<Arc<str>>, as session_cookie_name, like "JSESSIONID";
    }
    then check_session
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

/// The secrets that are accepted, beginning with the one that signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickySecrets(pub Vec<Secret>);

impl Field for StickySecrets {
    type Rule = <Secret as Field>::Rule;

    const IS_SECRET: bool = true;

    fn read(value: &Value<'_>, rule: Option<&Self::Rule>, reader: &mut Reader<'_>) -> Option<Self> {
        let items = value.as_list();
        if !(1..=SECRETS_MAX).contains(&items.len()) {
            let what = format!("has {} secrets", items.len());
            reader.error(value.place, what, format!("write 1 to {SECRETS_MAX}"));
            return None;
        }
        let mut secrets = Vec::new();
        for item in items {
            let secret = Secret::read(item, rule, reader)?;
            if secrets.contains(&secret) {
                reader.error(item.place, "has a secret twice", "remove one");
                return None;
            }
            secrets.push(secret);
        }
        Some(StickySecrets(secrets))
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match &self.0[..] {
            [only] => only.show(names),
            _ => self.0.show(names),
        }
    }

    fn placeholder() -> Self {
        StickySecrets(Vec::new())
    }

    fn forms(rule: Option<&Self::Rule>) -> Vec<ValueForm> {
        let mut forms = Secret::forms(rule);
        forms.push(ValueForm::List(Secret::forms(rule)));
        forms
    }
}

fn check(sticky: &mut StickyConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let methods = [
        ("cookie", keys.get("cookie").is_some()),
        ("session", keys.get("session").is_some()),
        ("source", sticky.source),
    ];
    let mut chosen = methods.iter().filter(|(_, is_set)| *is_set);
    match (chosen.next(), chosen.next()) {
        (Some((one, _)), Some((other, _))) => {
            let what = format!("{one} and {other} cannot be combined");
            reader.error(keys.place, what, "keep one of the two");
        }
        (None, _) => {
            let fix = "write cookie = \"NAME\", or source = true";
            reader.error(keys.place, "needs either cookie, session or source", fix);
        }
        (Some((method, _)), None) => check_method(sticky, method, keys, reader),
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

fn check_method(
    sticky: &mut StickyConfig,
    method: &str,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let what = "applies only to weir's cookie";
    let fix = format!("remove it, or write cookie = \"NAME\" instead of {method}");
    if sticky.source {
        sticky.reject("secret", keys, what, &fix, reader);
    } else if keys.get("secret").is_none() {
        let fix = "add secret = \"at least 16 characters, the same on all nodes\"";
        reader.missing(keys.place, "secret", fix);
    }
    if keys.get("cookie").is_none() {
        sticky.reject("ttl path domain secure same_site", keys, what, &fix, reader);
    }
}

fn check_session(_: &mut SessionField, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if keys.get("header").is_some() == keys.get("cookie").is_some() {
        let fix = "write header = \"NAME\", or cookie = \"NAME\"";
        reader.error(keys.place, "needs either header or cookie", fix);
    }
}

impl StickyConfig {
    /// Returns the secrets that are accepted, beginning with the one that signs.
    #[must_use]
    pub fn secrets(&self) -> &[Secret] {
        self.secret.as_ref().map_or(&[], |secrets| &secrets.0)
    }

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

/// Accepts every name that an application may use, such as `ASP.NET_SessionId`.
fn session_cookie_name(text: &str) -> Result<Arc<str>, Complaint> {
    let fix = "write the name without its value, such as \"JSESSIONID\"";
    checked(
        text,
        field_name(text).is_ok(),
        "is not a valid cookie name",
        fix,
    )
}

fn secret(text: &str) -> Result<(), Complaint> {
    let fix = "write at least 16 random characters";
    match text.len() {
        16.. => Ok(()),
        _ => reject("is too short to prevent forged cookies", fix),
    }
}
