//! Builds the first configuration of a node without a store, or with an empty one: the file, and
//! what the node has gathered beside it.
//!
//! Another hash seed moves nearly every key. Without a store the default is 0, so that nodes with
//! the same file place keys alike. A new store takes the seed from the file or from the old process
//! of an upgrade. If neither has one, weir cannot tell a new installation from one that has served
//! already. It then asks for the seed if a shard rule depends on it, because groups may hold the
//! data of their keys. Otherwise it draws a random one, so that clients cannot aim their keys at
//! one backend.

use std::hash::{BuildHasher as _, RandomState};

use weir_config::{Config, ShardFunction, ShardKeySource};
use weir_document::{
    ChangeAuthor, CheckedDocument, Document, ObjectPath, OperationError, Section, Split,
    check_moves, validate,
};
use weir_runtime::clock::unix_time;
use weir_store::Revision;

use super::bootstrap::InitialConfigError;
use crate::acme;
use crate::certificates::CertificateReader;
use crate::changes::{listed, stamp};
use crate::holds;
use crate::upgrade::HandedState;

/// Returns a hint for `weir check` if this file would not fill its store without an upgrade.
#[must_use]
pub fn seed_hint(file: &Document, config: &Config) -> Option<String> {
    if config.store.as_ref()?.path.exists() || file.hash_seed().is_some() {
        return None;
    }
    hashed_rule(config).map(seed_request)
}

/// Returns a warning if a restart would undo the moves of a stateful shard rule.
#[must_use]
pub fn stateful_warning(config: &Config) -> Option<String> {
    if config.store.is_some() {
        return None;
    }
    let stateful = config.shards.iter().filter(|rule| rule.stateful);
    let rules = listed(stateful.map(|rule| &rule.name))?;
    Some(format!(
        "shard rule {rules}: stateful needs a store, or a restart sends moved tenants back to \
         their old groups; add [store] with a path"
    ))
}

/// Fails if the file must not stand in for an empty store, because keys may have moved in it.
pub(crate) fn check_store_is_new(config: &Config) -> Result<(), InitialConfigError> {
    match config.store.as_ref().map(holds::note_path) {
        Some(note) if note.exists() => Err(InitialConfigError::Emptied(note)),
        _ => Ok(()),
    }
}

/// Returns the objects that fill an empty store.
pub(super) fn for_store(
    file: &Split,
    config: &Config,
    before: &HandedState,
) -> Result<Document, InitialConfigError> {
    check_certificates(config)?;
    let unsaved = before.unsaved.as_ref();
    let mut document = match unsaved.and_then(|unsaved| unsaved.apply_to(&file.document)) {
        Some(served) => served,
        None => from_file(file, config, before)?,
    };
    if document.hash_seed().is_none() {
        let seed = seed_for_store(config, before)?;
        document = document.or_hash_seed(seed.into());
    }
    Ok(document
        .with_drains_since(&Document::default(), unix_time())
        .with_applied(&file.document))
}

/// Returns the objects of a node without a store.
pub(super) fn for_memory(
    file: &Split,
    config: &Config,
    before: &HandedState,
) -> Result<Document, InitialConfigError> {
    if before.store_path.is_some() && before.has_stateful_rules {
        return Err(InitialConfigError::Moves(OperationError::Hold(
            "only the store knows where the keys of its stateful shard rules are; keep [store], or \
             restart weir with the file that \"weir export --with-secrets\" prints"
                .to_owned(),
        )));
    }
    // Passing the seed on would only put off the move until the next reload.
    if before.store_path.is_some()
        && file.document.hash_seed().is_none()
        && let Some(seed) = before.hash_seed.filter(|seed| *seed != config.hash_seed)
        && let Some(rule) = hashed_rule(config)
    {
        return Err(InitialConfigError::Seed(format!(
            "without [store], most keys of shard rule {rule} would move; write hash_seed = {seed} \
             at the top of the file"
        )));
    }
    from_file(file, config, before)
}

/// Returns the objects of the file, with the state that a reload would keep too.
fn from_file(
    file: &Split,
    config: &Config,
    before: &HandedState,
) -> Result<Document, InitialConfigError> {
    let restored = with_states(&file.process, &file.document, before)?;
    let document = with_ordered_certificates(&file.process, &restored, config);
    let Some(unsaved) = &before.unsaved else {
        return Ok(document);
    };
    unsaved.warn_of_loss();
    let Some(served) = unsaved.served(&file.document) else {
        return Ok(document);
    };
    if served.has_stateful_rules() {
        check_upgrade(&file.process, &served, &document)?;
    }
    let previous = if config.store.is_some() {
        0
    } else {
        before.epoch.revision()
    };
    let stamp = stamp(
        ChangeAuthor::automatic("upgrade"),
        config,
        Revision(previous + 1),
    );
    Ok(document.recorded(&served, &[], stamp))
}

/// Rejects a file that moves keys of the stateful rules that the old process has `served`.
fn check_upgrade(
    process: &Section,
    served: &Document,
    document: &Document,
) -> Result<(), InitialConfigError> {
    // The settings of this process may not fit the old objects.
    let previous = validate(process, served)
        .or_else(|_| validate(&Section::new(), served))
        .map_err(InitialConfigError::Errors)?;
    let config = &validate(process, document).map_err(InitialConfigError::Errors)?;
    let before = CheckedDocument {
        process,
        document: served,
        config: &previous,
    };
    let after = CheckedDocument {
        process,
        document,
        config,
    };
    check_moves(before, after, &[], false).map_err(InitialConfigError::Moves)
}

/// Chooses the seed for a document that has none.
fn seed_for_store(config: &Config, before: &HandedState) -> Result<u64, InitialConfigError> {
    if let Some(seed) = before.hash_seed {
        return Ok(seed);
    }
    if let Some(rule) = hashed_rule(config) {
        return Err(InitialConfigError::Seed(seed_request(rule)));
    }
    tracing::info!("the new store gets a random hash_seed, because the file has none");
    // The seed must fit into an integer of TOML.
    Ok(RandomState::new().hash_one(0) >> 1)
}

/// Returns the name of a shard rule whose keys would move with another seed.
fn hashed_rule(config: &Config) -> Option<&str> {
    let rule = config.shards.iter().find(|rule| {
        let mut keys = rule.key.iter();
        // `modulo` hashes keys that are not integers.
        matches!(
            rule.function,
            ShardFunction::Hash(_) | ShardFunction::Modulo(_)
        ) && !keys.any(|key| matches!(key.source, ShardKeySource::Random(_)))
    })?;
    Some(&rule.name)
}

fn seed_request(rule: &str) -> String {
    format!(
        "to fill an empty store, weir needs hash_seed at the top of the file, because shard rule \
         {rule} hashes its keys. If weir has run without [store] so far, write hash_seed = 0. If \
         it had another store, copy the line from \"weir export --store FILE\". For a new \
         installation, choose a large random number"
    )
}

/// Adds the states that operators gave backends and shard keys in the old process of an upgrade.
/// Fails rather than move a key whose group the file does not have.
fn with_states(
    process: &Section,
    document: &Document,
    before: &HandedState,
) -> Result<Document, InitialConfigError> {
    let unsaved = before.unsaved.as_ref();
    let restored = unsaved
        .and_then(|unsaved| unsaved.keep_in(document))
        .unwrap_or_else(|| document.with_states(&before.states));
    let Err(errors) = validate(process, &restored) else {
        return Ok(restored);
    };
    if restored
        .changed_paths(document)
        .any(|path| matches!(path, ObjectPath::Shard(_)))
    {
        tracing::error!("the file does not fit the shard keys that were moved in the old process");
        return Err(InitialConfigError::Errors(errors));
    }
    for error in errors {
        tracing::error!("states of backends are not taken over: {error}");
    }
    Ok(document.clone())
}

/// Adds the certificates in `acme.storage`, unless they make the document invalid.
fn with_ordered_certificates(process: &Section, document: &Document, config: &Config) -> Document {
    let recalled = acme::recall(document.clone(), &config.acme.storage);
    let Err(errors) = validate(process, &recalled) else {
        return recalled;
    };
    for error in errors {
        tracing::error!("acme.storage is not used: {error}");
    }
    document.clone()
}

/// Rejects unusable certificates: in the store only the API could correct them.
fn check_certificates(config: &Config) -> Result<(), InitialConfigError> {
    let errors = CertificateReader::default().errors(config);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(InitialConfigError::Certificates(errors.join("\n")))
    }
}
