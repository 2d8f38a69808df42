//! Keys in the body of a request.

use std::sync::Arc;

use super::form::FormScanner;
use super::json::guard::KeyGuard;
use super::json::{Scan, Scanner};
use super::key::{Extracted, KeyRoom, RequestView, form_bytes, only, parameters};
use super::pointer::Pointer;

/// A key in the body of a request, and how far to search for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BodyKey {
    pub place: BodyPlace,
    /// Maximum number of body bytes that are searched.
    pub body_bytes_max: usize,
}

/// A place in the body of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BodyPlace {
    /// The field of a form with this name.
    Form(Arc<str>),
    /// The value in a JSON document to which this pointer leads.
    Json(Pointer),
}

/// The search for a key in a body that arrives in pieces. The result does not depend on how the
/// body is divided.
pub enum BodyScanner {
    Form(Arc<str>, FormScanner),
    Json(Pointer, Scanner),
}

impl BodyKey {
    pub(super) fn may_be_secret(&self) -> bool {
        match &self.place {
            BodyPlace::Form(name) => weir_config::may_name_secret(name),
            BodyPlace::Json(pointer) => pointer
                .tokens()
                .iter()
                .any(|token| weir_config::may_name_secret(&String::from_utf8_lossy(&token.name))),
        }
    }

    /// Extracts the key of a request, unless its head shows that the body cannot have one.
    #[inline(never)]
    pub(super) fn extract<'k, R: RequestView>(
        &self,
        request: &R,
        bytes_max: usize,
        room: &'k mut KeyRoom,
    ) -> Extracted<'k> {
        let name = match &self.place {
            BodyPlace::Form(name) => Some(name),
            BodyPlace::Json(_) => None,
        };
        if name.is_some() {
            match only(request.fields_named("content-type")) {
                Extracted::Key(kind) if is_form(kind) => {}
                Extracted::Malformed => return Extracted::Malformed,
                _ => return Extracted::Missing,
            }
        }
        let codings = request
            .fields_named("content-encoding")
            .flat_map(|line| line.split(|byte| *byte == b','));
        if !codings
            .map(<[u8]>::trim_ascii)
            .all(|coding| coding.is_empty() || coding.eq_ignore_ascii_case(b"identity"))
        {
            return Extracted::Compressed;
        }
        let found = request.in_body(self, bytes_max, room);
        if let (Some(name), Extracted::Key(value)) = (name, found) {
            // A Java backend reads a query parameter before a form field with the same name.
            let mut in_query = parameters(request.target(), name);
            if !in_query.all(|other| form_bytes(other).eq(value.iter().copied())) {
                return Extracted::Malformed;
            }
        }
        found
    }

    /// Returns the key in a whole body.
    pub fn find<'k>(&self, body: &[u8], bytes_max: usize, room: &'k mut KeyRoom) -> Extracted<'k> {
        let mut scanner = BodyScanner::new(&self.place, bytes_max);
        let searched = &body[..body.len().min(self.body_bytes_max)];
        if scanner.feed(searched) == Scan::More && searched.len() == body.len() {
            scanner.finish();
        }
        match scanner.key() {
            Extracted::Unread => Extracted::Oversized,
            Extracted::Key(_) if scanner.guard().is_some_and(|mut guard| !guard.admits(body)) => {
                Extracted::Malformed
            }
            found => found.copied(room),
        }
    }
}

fn is_form(content_type: &[u8]) -> bool {
    let kind = content_type
        .split(|byte| *byte == b';')
        .next()
        .unwrap_or_default()
        .trim_ascii();
    kind.eq_ignore_ascii_case(b"application/x-www-form-urlencoded")
}

impl BodyScanner {
    /// Creates a search for a key of at most `bytes_max` bytes.
    #[must_use]
    pub fn new(place: &BodyPlace, bytes_max: usize) -> Self {
        match place {
            BodyPlace::Form(name) => {
                BodyScanner::Form(Arc::clone(name), FormScanner::new(bytes_max))
            }
            BodyPlace::Json(pointer) => BodyScanner::Json(pointer.clone(), Scanner::new(bytes_max)),
        }
    }

    /// Reads the next piece of the body.
    pub fn feed(&mut self, bytes: &[u8]) -> Scan {
        match self {
            BodyScanner::Form(name, scanner) => scanner.feed(name, bytes),
            BodyScanner::Json(pointer, scanner) => scanner.feed(pointer, bytes),
        }
    }

    /// Ends the body.
    pub fn finish(&mut self) {
        match self {
            BodyScanner::Form(name, scanner) => scanner.finish(name),
            BodyScanner::Json(pointer, scanner) => scanner.finish(pointer),
        }
    }

    /// Returns a guard for the whole body, if the key was found without reading all of it.
    #[must_use]
    pub fn guard(&self) -> Option<KeyGuard> {
        match (self, self.key()) {
            (BodyScanner::Json(pointer, _), Extracted::Key(_)) => Some(KeyGuard::new(pointer)),
            _ => None,
        }
    }

    /// Returns the result, once there is one; before that, [`Extracted::Unread`].
    #[must_use]
    pub fn key(&self) -> Extracted<'_> {
        match self {
            BodyScanner::Form(_, scanner) => scanner.key(),
            BodyScanner::Json(_, scanner) => scanner.key(),
        }
    }
}
