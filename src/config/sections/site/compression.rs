//! Compression of responses: which ones, and by which algorithms.

use std::sync::Arc;

use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::{field_name, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;

const USUAL_TYPES: [&str; 7] = [
    "text/*",
    "application/json",
    "application/javascript",
    "application/xml",
    "application/wasm",
    "*+json",
    "*+xml",
];

section! {
    pub struct Compression (inline) {
        /// Media types; "text/*", "*+json" and "*/*" stand for many, but never for
        /// text/event-stream. Default: "text/*", JSON, JavaScript, XML, SVG and WebAssembly.
        types: Vec<Arc<str>> = USUAL_TYPES.map(Arc::from).into(), as type_pattern, distinct 256,
            like ["text/html", "application/json"];
        /// Shorter responses are not compressed; those of unknown length are. Default: "1KiB".
        length_min: Bytes = Bytes(KIB), in 1..=1024 * MIB, like "256B";
        /// "zstd" and "gzip", in the order of preference, which is also the default.
        algorithms: Vec<ContentCoding> = ContentCoding::ALL.into(), distinct 2, like ["gzip"];
    }
    then check
}

choices! {
    /// An algorithm, with its name in Content-Encoding.
    pub enum ContentCoding {
        Zstd = "zstd",
        Gzip = "gzip",
    }
}

fn check(_: &mut Compression, keys: &Value<'_>, reader: &mut Reader<'_>) {
    for key in ["types", "algorithms"] {
        if let Some(list) = keys.get(key).filter(|list| list.is_empty_list()) {
            let fix = "write a value, remove the key, or write compression = false";
            reader.error(list.place, "with an empty list nothing is compressed", fix);
        }
    }
}

fn type_pattern(text: &str) -> Result<Arc<str>, Complaint> {
    let is_sound = match text.split_once('/') {
        Some(("*", "*")) => true,
        Some((kind, "*")) => is_type_name(kind),
        Some((kind, subtype)) => is_type_name(kind) && is_type_name(subtype),
        None => text.strip_prefix("*+").is_some_and(is_type_name),
    };
    if is_sound {
        return Ok(text.to_ascii_lowercase().into());
    }
    let fix = match text.split_once(';') {
        Some((bare, _)) => format!("write {:?}: parameters are not compared", bare.trim()),
        None if text.contains(' ') => "write a list: [\"text/html\", \"text/css\"]".to_owned(),
        None => "write it like \"text/html\", \"text/*\", \"*+json\" or \"*/*\"".to_owned(),
    };
    reject("is not a media type", fix)
}

/// Reports whether `part` can be the name of a media type or subtype.
fn is_type_name(part: &str) -> bool {
    field_name(part).is_ok() && !part.contains('*')
}
