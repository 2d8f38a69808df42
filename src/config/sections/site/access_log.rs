//! `site.access_log`: where the requests to a site are logged.

use std::path::Component;
use std::sync::Arc;

use crate::reader::declare::{Field, Names, Shown, Table};
use crate::reader::form::ValueForm;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::text::{self, reject};
use crate::reader::units::Complaint;
use crate::reader::value::{Data, Value};
use crate::sections::node::access_log::AccessLogFormat;

/// The access log of a site.
#[derive(Clone, Debug, PartialEq)]
pub enum SiteAccessLog {
    /// The log of `[access_log]`, whatever the defaults are.
    Shared,
    Off,
    File(SiteLogFile),
}

section! {
    /// A file with the requests of a site.
    #[derive(Eq)]
    pub struct SiteLogFile (inline) {
        /// The file to append to, in the directory log.site_directory.
        path: Arc<str>, as site_log_path, like "shop.log";
        /// The format of its lines.
        format: AccessLogFormat = AccessLogFormat::Json;
    }
}

impl Field for SiteAccessLog {
    type Rule = ();

    const TABLE: Option<&'static Table> = SiteLogFile::TABLE;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match value.data {
            Data::Boolean(true) => Some(SiteAccessLog::Shared),
            Data::Boolean(false) => Some(SiteAccessLog::Off),
            _ => SiteLogFile::read(value, None, reader).map(SiteAccessLog::File),
        }
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            SiteAccessLog::Shared => Some(Shown::Value(true.into())),
            SiteAccessLog::Off => Some(Shown::Value(false.into())),
            SiteAccessLog::File(file) => file.show(names),
        }
    }

    fn placeholder() -> Self {
        SiteAccessLog::Off
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        [bool::forms(None), SiteLogFile::forms(None)].concat()
    }
}

/// Reads the path of a file in `log.site_directory`. Sites can be changed by the API and by other
/// nodes, which must not choose any file on this machine.
fn site_log_path(text: &str) -> Result<Arc<str>, Complaint> {
    let path = text::path(text)?;
    let is_inside = path
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if is_inside {
        return Ok(text.into());
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let fix = format!("write {name:?}, and its directory once as site_directory in [log]");
    reject("may lead outside of log.site_directory", fix)
}
