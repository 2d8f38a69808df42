//! The access logs of sites that have a file of their own. Sites with the same file and format
//! share it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weir_base::id::RouteSerial;
use weir_base::limits::LOG_BATCH_BYTES;
use weir_config::SiteLogFile;
use weir_telemetry::access_log::AccessRecord;
use weir_telemetry::access_log::batch::Batch;
use weir_telemetry::access_log::format::LineWriter;
use weir_telemetry::access_log::frame::RecordStrings;
use weir_telemetry::access_log::names::LogNames;
use weir_telemetry::stats::LogStats;

use super::line_format;
use super::sink::{LogTarget, Sink};

/// The file of each site that has one, by the number in its records.
pub type SiteLogs = BTreeMap<RouteSerial, SiteLogFile>;

pub(super) struct SiteFiles {
    /// The directory of all files.
    directory: PathBuf,
    /// The logs that are open, except for those that could not be opened.
    current: Arc<SiteLogs>,
    /// The position of each site's file.
    positions: BTreeMap<RouteSerial, usize>,
    files: Vec<SiteFile>,
    stats: Arc<LogStats>,
}

struct SiteFile {
    log: SiteLogFile,
    writer: LineWriter,
    /// Empty at first, because there may be thousands of files.
    batch: Batch,
    sink: Sink,
}

impl SiteFiles {
    pub(super) fn new(directory: &Path, stats: &Arc<LogStats>) -> SiteFiles {
        SiteFiles {
            directory: directory.to_owned(),
            current: Arc::default(),
            positions: BTreeMap::new(),
            files: Vec::new(),
            stats: Arc::clone(stats),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.current.is_empty()
    }

    /// Opens the files of these logs, and closes those that are no longer used.
    pub(super) fn update(&mut self, logs: &Arc<SiteLogs>) {
        if Arc::ptr_eq(&self.current, logs) {
            return;
        }
        let key = |log: &SiteLogFile| (log.path.clone(), log.format.name());
        let known = std::mem::take(&mut self.files).into_iter();
        let mut known: BTreeMap<_, SiteFile> = known.map(|file| (key(&file.log), file)).collect();
        let mut opened = BTreeMap::new();
        self.positions.clear();
        for (site, log) in &**logs {
            let position = *opened.entry(key(log)).or_insert_with(|| {
                let file = known.remove(&key(log)).or_else(|| self.open(log))?;
                self.files.push(file);
                Some(self.files.len() - 1)
            });
            self.positions
                .extend(position.map(|position| (*site, position)));
        }
        self.current = Arc::clone(logs);
    }

    fn open(&self, log: &SiteLogFile) -> Option<SiteFile> {
        let path = self.directory.join(&*log.path);
        match Sink::open(&LogTarget::File(path.clone()), Arc::clone(&self.stats)) {
            Ok(sink) => Some(SiteFile {
                log: log.clone(),
                writer: LineWriter::new(line_format(log.format)),
                batch: Batch::new(0),
                sink,
            }),
            Err(error) => {
                tracing::error!(
                    path = %path.display(),
                    %error,
                    "cannot open the access log of a site; its requests are in the one of all sites"
                );
                None
            }
        }
    }

    /// Writes a record to the file of its site. Returns false if the site has no file.
    pub(super) fn add(
        &mut self,
        site: RouteSerial,
        names: &LogNames,
        record: &AccessRecord,
        strings: &RecordStrings<'_>,
    ) -> bool {
        let Some(position) = self.positions.get(&site) else {
            return false;
        };
        let SiteFile {
            writer,
            batch,
            sink,
            ..
        } = &mut self.files[*position];
        writer.write(batch, names, record, strings);
        if batch.bytes().len() >= LOG_BATCH_BYTES {
            sink.write(batch);
        }
        true
    }

    /// Writes the collected lines.
    pub(super) fn write(&mut self) {
        for file in &mut self.files {
            file.sink.write(&mut file.batch);
        }
    }

    /// Opens all files again by name, also those that could not be opened before.
    pub(super) fn reopen(&mut self) {
        for file in &mut self.files {
            file.sink.reopen();
        }
        let logs = std::mem::take(&mut self.current);
        self.update(&logs);
    }
}
