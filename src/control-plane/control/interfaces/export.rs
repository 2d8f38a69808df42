//! Exports the configuration in effect as a configuration file. Reads it from such a file and its
//! store, or from a store alone.
//!
//! A store that a running node has open cannot be read by another process; query the node instead.

use std::env;
use std::fs;
use std::io;
use std::path::Path;

use weir_config::Config;
use weir_document::{
    Document, Salvage, Section, Split, Vault, inherit_secrets, to_movable_toml, to_toml,
    without_secrets,
};
use weir_runtime::clock::unix_time;
use weir_store::{Embedded, StoreError};

use crate::cluster;
use crate::startup::bootstrap::records;
use crate::startup::first_document::check_store_is_new;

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
    let mut text = if with_secrets {
        to_movable_toml(process, &document, &directory)
    } else {
        let process = without_secrets(process);
        to_movable_toml(&process, &document.without_secrets(), &directory)
    };
    text.insert_str(0, &warnings);
    text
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
