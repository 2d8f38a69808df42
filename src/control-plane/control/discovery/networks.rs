//! Files of networks and the database of countries.
//!
//! Access rules depend on them, so a file that looks cut off never replaces a good one. Messages
//! quote nothing from a file: viewers can read them, and a wrong path may lead to a secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use weir_balance::admission::countries::CountryDatabase;
use weir_base::text::without_byte_order_marks;
use weir_config::{Config, NetworkFile, parse_networks};
use weir_planner::discovered::{FileContent, LoadedFile, NetworkData};
use weir_runtime::fs::files::{READ_WITHIN, read_bytes, within};
use weir_runtime::task::spawn_blocking;
use xxhash_rust::xxh3::xxh3_64;

use super::files::{FileReading, file_version, inode};

/// Maximum size of a file. The databases of cities have up to about 130 MB.
const BYTES_MAX: usize = 256 * 1024 * 1024;

pub(crate) type NetworkResult = Result<FileContent, String>;

pub(crate) type NetworkReading = FileReading<NetworkFile, NetworkResult>;

pub(crate) type LoadedFiles = BTreeMap<NetworkFile, LoadedFile>;

/// Reads the files of a configuration, and returns their errors. Blocks for a bounded time.
#[must_use]
pub fn errors(config: &Config) -> Vec<String> {
    let files = config.network_files();
    files.iter().filter_map(|file| error(&read(file))).collect()
}

/// Returns a message if the file of a reading cannot be used.
pub(crate) fn error(reading: &NetworkReading) -> Option<String> {
    let why = reading.result.as_ref().err()?;
    Some(format!("{}: {why}", reading.path))
}

/// Reports whether a file is a list. Unlike a database, it has no end that shows it to be complete.
pub(crate) fn is_list(file: &NetworkFile) -> bool {
    matches!(file, NetworkFile::List(_))
}

/// Reads a file now. Blocks for a bounded time.
pub(crate) fn read(file: &NetworkFile) -> NetworkReading {
    let path = file.as_ref().to_owned();
    let found = within(READ_WITHIN, move || {
        (file_version(&path), read_bytes(&path, BYTES_MAX))
    });
    let (stamp, bytes) = found.unwrap_or_else(|error| (None, Err(error)));
    FileReading {
        path: file.clone(),
        // A lack of descriptors may end while the file stays the same, so it is read again.
        stamp: match &bytes {
            Err(error) if error.raw_os_error().is_some() => None,
            _ => stamp,
        },
        is_settled: true,
        result: bytes
            .map_err(|error| error.to_string())
            .and_then(|bytes| parse(file, bytes, inode(stamp))),
    }
}

/// Reads files on a blocking thread.
pub(crate) async fn read_all(files: Vec<NetworkFile>) -> Vec<NetworkReading> {
    let mut readings = Vec::new();
    for file in files {
        let path = file.clone();
        let reading = spawn_blocking(move || read(&file)).await;
        readings.push(reading.unwrap_or_else(|error| FileReading {
            path,
            stamp: None,
            is_settled: true,
            result: Err(error.to_string()),
        }));
    }
    readings
}

/// Returns the state of a file after a reading, and logs what has changed.
pub(crate) fn follow(before: &LoadedFile, reading: &NetworkReading) -> LoadedFile {
    let file = &reading.path;
    let previous = before.content.as_ref();
    if let Ok(next) = &reading.result
        && !reading.is_settled
        && !previous.is_some_and(|previous| only_adds_lines(previous, next))
    {
        return before.clone();
    }
    let checked = reading.result.clone().and_then(|next| match previous {
        Some(previous) => successor(previous, next),
        None => Ok(next),
    });
    let after = match checked {
        Ok(content) => LoadedFile {
            content: Some(content),
            error: None,
        },
        Err(why) => LoadedFile {
            content: previous.cloned(),
            error: Some(why),
        },
    };
    if after != *before {
        match after.problem() {
            Some(problem) => tracing::error!("{file}: {problem}"),
            None => tracing::info!("{file} read"),
        }
    }
    after
}

/// Returns a hash of the content of all files; 0 if there are none.
pub(crate) fn digest(files: &LoadedFiles) -> u64 {
    files.values().fold(0, |all, file| {
        let own = file.content.as_ref().map_or(1, |content| content.digest);
        all.rotate_left(1) ^ own
    })
}

fn only_adds_lines(previous: &FileContent, next: &FileContent) -> bool {
    next.text.starts_with(&**previous.text) && next.text.ends_with('\n')
}

/// Returns the content to use after `previous`, unless the `next` one looks cut off.
fn successor(previous: &FileContent, next: FileContent) -> NetworkResult {
    if next.digest == previous.digest {
        return Ok(FileContent {
            inode: next.inode,
            ..previous.clone()
        });
    }
    if let (NetworkData::List(before), NetworkData::List(now)) = (&previous.data, &next.data) {
        if now.is_empty() && !before.is_empty() {
            return Err("has no networks any more".to_owned());
        }
        let (old, new) = (previous.text.as_str(), next.text.as_str());
        // What is left of "10.1.2.0/24" may be "10.1.2.0/2".
        if old.ends_with('\n') && !new.ends_with('\n') && new.len() < old.len() {
            return Err("is shorter than before, and ends in the middle of a line".to_owned());
        }
        if next.inode == previous.inode && old.starts_with(new) && now != before {
            return Err("has lost its end; if that is intended, add a comment there".to_owned());
        }
    }
    Ok(next)
}

fn parse(file: &NetworkFile, bytes: Vec<u8>, inode: Option<(u64, u64)>) -> NetworkResult {
    let mut text = String::new();
    Ok(FileContent {
        digest: xxh3_64(&bytes),
        data: match file {
            NetworkFile::Countries(_) => NetworkData::Countries(CountryDatabase::new(bytes)?),
            // A process that starts cannot know whether the file has been truncated.
            NetworkFile::List(_) if bytes.trim_ascii().is_empty() => {
                return Err(
                    "is empty; write a comment into it if it has no networks yet".to_owned(),
                );
            }
            NetworkFile::List(_) => {
                let decoded = String::from_utf8(bytes)
                    .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
                text = without_byte_order_marks(decoded);
                NetworkData::List(Arc::new(parse_networks(&text)?.into_iter().collect()))
            }
        },
        text: Arc::new(text),
        inode,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const DATABASE: &[u8] = include_bytes!("../../../../tests/fixtures/countries.mmdb");

    fn after_writing(file: &NetworkFile, bytes: &[u8], before: &LoadedFile) -> LoadedFile {
        fs::write(file, bytes).unwrap();
        follow(before, &read(file))
    }

    #[test]
    fn truncated_list_changes_nothing_but_a_shorter_file_replaces_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = NetworkFile::List(folder.path().join("list"));
        let text = b"# bogons\r\n0.0.0.0/8 ; this network\n\n192.0.2.0/24\n";
        let good = after_writing(&file, text, &LoadedFile::default());
        assert_eq!(good.error, None);
        for length in 0..text.len() {
            let cut = after_writing(&file, &text[..length], &good);
            assert!(cut.error.is_some(), "{length}");
            assert_eq!(cut.content, good.content, "{length}");
            assert_eq!(after_writing(&file, text, &cut), good);
        }
        let new = folder.path().join("new");
        fs::write(&new, text.strip_suffix(b"192.0.2.0/24\n").unwrap()).unwrap();
        fs::rename(new, &file).unwrap();
        assert_eq!(follow(&good, &read(&file)).error, None);
    }

    #[test]
    fn list_that_is_being_written_can_only_gain_whole_lines() {
        let folder = tempfile::tempdir().unwrap();
        let file = NetworkFile::List(folder.path().join("list"));
        let good = after_writing(&file, b"::1\n", &LoadedFile::default());
        for (text, is_used) in [
            ("::2\n", false),
            ("::1\n::2/1", false),
            ("::1\n::2\n", true),
        ] {
            fs::write(&file, text).unwrap();
            let mut reading = read(&file);
            assert_ne!(follow(&good, &reading).content, good.content, "{text}");
            reading.is_settled = false;
            assert_eq!(follow(&good, &reading) != good, is_used, "{text}");
        }
    }

    #[test]
    fn truncated_database_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = NetworkFile::Countries(folder.path().join("country.mmdb"));
        let good = after_writing(&file, DATABASE, &LoadedFile::default());
        assert_eq!(good.error, None);
        for length in (0..DATABASE.len()).step_by(7) {
            let cut = after_writing(&file, &DATABASE[..length], &good);
            assert!(
                cut.error.is_some() && cut.content == good.content,
                "{length}"
            );
        }
    }

    #[test]
    fn first_reading_rejects_an_empty_file_and_quotes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = NetworkFile::List(folder.path().join("list"));
        let error = |bytes| after_writing(&file, bytes, &LoadedFile::default()).error;
        assert!(error(b"\n").unwrap().starts_with("is empty"));
        assert_eq!(error(b"# none yet"), None);
        assert_eq!(
            error(b"::1\nhunter2").unwrap(),
            "line 2 is not an IP address or a network"
        );
    }
}
