//! Backends files: reads JSON or TOML, validates the backends like those of the configuration, and
//! merges them into it.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::GroupConfig;
use super::backend::{BackendConfig, check_all};
use crate::Config;
use crate::reader::address::BackendAddress;
use crate::reader::declare::Field as _;
use crate::reader::macros::section;
use crate::reader::problem::{ConfigErrors, Reader};
use crate::reader::source::Source;
use crate::reader::value::{Place, Value};

/// The backends of each backends file.
pub type Members = BTreeMap<PathBuf, Arc<[BackendConfig]>>;

/// The format of a backends file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembersForm {
    /// A list of objects.
    Json,
    /// `[[backend]]` sections.
    Toml,
}

/// A backend of a file that duplicates one of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Clash {
    pub group: Arc<str>,
    /// The backends file.
    pub file: PathBuf,
    /// Id of the backend in the file.
    pub id: Arc<str>,
    /// Id of the backend in the configuration.
    pub other: Arc<str>,
}

impl fmt::Display for Clash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Clash {
            group,
            file,
            id,
            other,
        } = self;
        let file = file.display();
        let what = if id == other { "id" } else { "address" };
        write!(
            f,
            "backend {id} of {file} and backend {other} of group {group} in the configuration have \
             the same {what}"
        )
    }
}

impl MembersForm {
    /// Returns the format of a file: TOML by its extension, else JSON.
    #[must_use]
    pub fn from_path(path: &Path) -> MembersForm {
        match path.extension() {
            Some(extension) if extension.eq_ignore_ascii_case("toml") => MembersForm::Toml,
            _ => MembersForm::Json,
        }
    }
}

section! {
    /// The content of a backends file.
    struct MembersFile {
        backend: Vec<BackendConfig>;
    }
}

/// Reads a backends file. `file_name` is only used in error messages.
///
/// # Errors
/// Returns all errors in the file, in the order in which they appear.
pub fn load_members(
    text: &str,
    file_name: &str,
    form: MembersForm,
) -> Result<Vec<BackendConfig>, ConfigErrors> {
    let source = Source::new(file_name, text);
    let (root, mut reader) = match form {
        MembersForm::Json => read_json(text, Reader::new(source.origin()))?,
        MembersForm::Toml => source.parse()?,
    };
    let file = MembersFile::read(&root, None, &mut reader);
    let members = file.unwrap_or_default().backend;
    check_all(
        &members,
        root.get("backend").into_iter().flat_map(Value::items),
        &mut reader,
    );
    reader.finish(&root)?;
    Ok(members)
}

/// Reads a list of objects, as if it were the value of `backend`.
fn read_json<'t>(
    text: &'t str,
    mut reader: Reader<'t>,
) -> Result<(Value<'t>, Reader<'t>), ConfigErrors> {
    let fix = "write a list of objects: [{\"address\": \"127.0.0.1:9001\"}]";
    // Parsed as a `Value`, because the library limits only the depth of values that it keeps.
    let (offset, what) = match serde_json::from_str::<serde_json::Value>(text).map(drop) {
        Ok(()) if text.trim_start().starts_with('[') => {
            let mut root = Value::from_json(text, &mut 0).in_table("backend");
            root.number(&mut 0);
            return Ok((root, reader));
        }
        Ok(()) => (0, "not a list of backends".to_owned()),
        Err(error) => {
            let lines = text
                .split_inclusive('\n')
                .take(error.line().saturating_sub(1));
            let offset = lines.map(str::len).sum::<usize>() + error.column().saturating_sub(1);
            let text = error.to_string();
            let what = text.split(" at line ").next().unwrap_or(&text);
            (offset, format!("invalid JSON: {what}"))
        }
    };
    reader.error(Place::at(offset), what, fix);
    Err(reader.into_errors(&Value::empty()))
}

/// The configured backends of a group, to find duplicates.
struct Own<'g> {
    ids: HashMap<&'g str, &'g BackendConfig>,
    addresses: HashMap<&'g BackendAddress, &'g BackendConfig>,
}

impl<'g> Own<'g> {
    fn new(group: &'g GroupConfig) -> Self {
        let backends = group.backends.iter();
        Own {
            ids: backends.clone().map(|own| (&*own.id, own)).collect(),
            addresses: backends.map(|own| (&own.address, own)).collect(),
        }
    }

    /// Returns the configured backend with the id or the address of this member.
    fn clash(&self, member: &BackendConfig) -> Option<&'g BackendConfig> {
        let by_id = self.ids.get(&*member.id);
        by_id
            .or_else(|| self.addresses.get(&member.address))
            .copied()
    }
}

impl Config {
    /// Returns every member of this file that clashes with the configuration.
    #[must_use]
    pub fn clashes(&self, file: &Path, members: &[BackendConfig]) -> Vec<Clash> {
        let mut clashes = Vec::new();
        for group in self
            .groups
            .iter()
            .filter(|group| group.backends_file.as_deref() == Some(file))
        {
            let own = Own::new(group);
            for member in members {
                clashes.extend(own.clash(member).map(|other| Clash {
                    group: Arc::clone(&group.name),
                    file: file.to_owned(),
                    id: Arc::clone(&member.id),
                    other: Arc::clone(&other.id),
                }));
            }
        }
        clashes
    }

    /// Returns the configuration with the members of its backends files. Backends of the
    /// configuration take precedence: members that clash with them are left out.
    #[must_use]
    pub fn with_members(&self, members: &Members) -> Config {
        let mut with = self.clone();
        for (at, own) in self.groups_with_paths() {
            let file = own.backends_file.as_ref();
            let Some(found) = file.and_then(|path| members.get(path)) else {
                continue;
            };
            let own = Own::new(own);
            let fitting = found.iter().filter(|member| own.clash(member).is_none());
            let group = Arc::make_mut(&mut with.groups[at]);
            group.backends.extend_from_file(fitting.cloned());
        }
        with
    }
}
