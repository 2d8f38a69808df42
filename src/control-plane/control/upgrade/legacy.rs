//! Recovers what weir 0.9.0 does not hand over: its hash seed, the path of its store, the shard
//! keys that commands have moved, and the backends that replace drained ones. They are in its
//! export, which it still serves while it rejects changes.

use std::io;
use std::path::{Path, PathBuf, absolute};

use serde_json::Value;
use weir_config::{Config, Secret, TokenSource};
use weir_document::{Document, ObjectPath, Operation, Split, split};
use weir_store::Embedded;

use super::InheritedState;
use crate::interfaces::export;

impl InheritedState {
    /// Completes the state if it is from weir 0.9.0, and this process would start from `file`
    /// without it. Blocks.
    pub fn recover_missing(&mut self, file: &Document, config: &Config) {
        if self.state.hash_seed.is_some() || self.state.content_hash == file.content_hash() {
            return;
        }
        let is_needed = match &config.store {
            Some(store) => !self.has_served(&store.path),
            None => !config.shards.is_empty() || !self.state.states.is_empty(),
        };
        if !is_needed {
            return;
        }
        match self.export(config) {
            Ok(Split { process, document }) => {
                let seed = document.hash_seed().and_then(Value::as_u64);
                self.state.hash_seed = Some(seed.unwrap_or_default());
                // Every store has a seed. Otherwise `[store]` comes from a reload, and is unused.
                if seed.is_some()
                    && let Some(store) = process.get("store")
                {
                    self.state.store_path = store["path"].as_str().map(PathBuf::from);
                }
                self.state.recovered = Some(document);
            }
            Err(error) => {
                tracing::warn!(
                    "cannot export the configuration of the old process, so backends that were \
                     added by command are lost, and shard keys that were moved by command may \
                     return to their groups in the file: {error}"
                );
                self.state.recovered = Some(self.with_pinned_keys(file));
            }
        }
    }

    /// Reports whether a store is that of the old process, and not one left by a failed upgrade.
    fn has_served(&self, store: &Path) -> bool {
        if !store.exists() {
            return false;
        }
        self.state.is_store_current
            || Embedded::open(store)
                .and_then(|store| store.read_all())
                .is_ok_and(|content| content.revision.0 == self.state.epoch.revision())
    }

    /// Uses only sockets that were handed over, because another node may own those in the file.
    fn export(&self, config: &Config) -> io::Result<Split> {
        let mut text = match &self.admin_unix {
            Some((path, _)) => export::fetch(&absolute(path)?.to_string_lossy(), None, None, false),
            None => Err(io::Error::other("it has no admin socket")),
        };
        if text.is_err()
            && let Some(admin) = &config.admin
            && let Some((address, _)) = self.admin.iter().find(|(at, _)| Some(*at) == admin.address)
        {
            let token = match &admin.token {
                Some(TokenSource::Text(Secret(token))) => Some(token.to_string()),
                Some(TokenSource::File(path)) => Some(export::read_token(path)?),
                None => None,
            };
            text = export::fetch(&address.to_string(), token, None, false);
        }
        split(&text?).map_err(io::Error::other)
    }

    /// Returns the file with the pinned keys that were handed over. That happens only for a rule in
    /// which rebalancing has moved a key too.
    fn with_pinned_keys(&self, file: &Document) -> Document {
        let mut patches = Vec::new();
        for (path, state) in &self.state.states {
            if let Ok(path @ ObjectPath::Shard(_)) = path.parse()
                && file
                    .value(&path)
                    .is_some_and(|rule| rule.contains_key("hash"))
            {
                patches.push(Operation::Patch {
                    path,
                    value: state.clone(),
                });
            }
        }
        file.apply(&patches).unwrap_or_else(|_| file.clone())
    }
}
