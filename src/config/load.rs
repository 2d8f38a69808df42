//! Loads a configuration from files or from the objects of the API.

use crate::Config;
use crate::reader::declare::Field as _;
use crate::reader::problem::{ConfigErrors, ConfigOrigin, Reader};
use crate::reader::references::References;
use crate::reader::secrets::SecretSet;
use crate::reader::source::Source;
use crate::reader::value::{Data, Object, Value};
use crate::sections::Derived;
use crate::sections::group::backend::BackendConfig;
use crate::sections::site::defaults;

/// Reads a configuration of one file. `file_name` is only used in messages.
///
/// # Errors
/// Returns all errors in the file, in the order in which they appear.
pub fn load(text: &str, file_name: &str) -> Result<Config, ConfigErrors> {
    load_source(&Source::new(file_name, text))
}

/// Reads a configuration.
///
/// # Errors
/// Returns all errors in the files, in the order in which they appear.
pub fn load_source(source: &Source) -> Result<Config, ConfigErrors> {
    let (root, reader) = source.parse()?;
    read(&root, reader)
}

/// Reads a configuration that is given as objects. Each error identifies its object. The site
/// defaults are listed among the sites, under the name `SITE_DEFAULTS`.
///
/// # Errors
/// Returns all errors in the objects.
pub fn load_objects(root: &Object<'_>) -> Result<Config, ConfigErrors> {
    let mut paths = Vec::new();
    let mut value = Value::from_object(root, &mut paths);
    defaults::take_out(&mut value);
    value.number(&mut 0);
    read(&value, Reader::new(ConfigOrigin::Objects(&paths)))
}

/// Reads one backend. References to other objects are not checked.
///
/// # Errors
/// Returns all errors in the backend.
pub fn load_backend(object: &Object<'_>) -> Result<BackendConfig, ConfigErrors> {
    let mut paths = Vec::new();
    let value = Value::from_object(object, &mut paths);
    let mut reader = Reader::new(ConfigOrigin::Objects(&paths));
    let backend = BackendConfig::read(&value, None, &mut reader);
    reader.finish(&value)?;
    Ok(backend.unwrap_or_default())
}

/// Returns a file as JSON, from which the objects of the configuration are made, and the strings in
/// it that are secrets by their origin.
///
/// # Errors
/// Every syntax error, variable that is not set, file that cannot be read, and date.
pub fn to_json(source: &Source) -> Result<(serde_json::Value, SecretSet), ConfigErrors> {
    let (root, mut reader) = source.parse()?;
    reject_dates(&root, &mut reader);
    let secrets = std::mem::take(&mut reader.secrets);
    reader.finish(&root)?;
    Ok((root.to_json(), secrets))
}

/// Reports dates, which JSON does not have. No key takes one.
pub(crate) fn reject_dates(value: &Value<'_>, reader: &mut Reader<'_>) {
    if let Data::Date = value.data {
        let fix = "write it in double quotes";
        reader.error(value.place, "expected a string, found a date", fix);
    }
    let entries = value.entries().iter().map(|entry| &entry.value);
    for inner in entries.chain(value.items()) {
        reject_dates(inner, reader);
    }
}

fn read<'v>(root: &'v Value<'v>, mut reader: Reader<'v>) -> Result<Config, ConfigErrors> {
    reader.references = References::from_root(root);
    let config = Config::read(root, None, &mut reader);
    let warnings = Derived(reader.finish(root)?);
    let config = config.unwrap_or_default();
    Ok(Config { warnings, ..config })
}
