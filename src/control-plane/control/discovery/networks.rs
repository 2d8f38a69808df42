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

use super::files::{FileReading, file_version};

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
        result: bytes
            .map_err(|error| error.to_string())
            .and_then(|bytes| parse(file, bytes)),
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
            result: Err(error.to_string()),
        }));
    }
    readings
}

/// Returns the state of a file after a reading, and logs what has changed.
pub(crate) fn follow(before: &LoadedFile, reading: &NetworkReading) -> LoadedFile {
    let file = &reading.path;
    let previous = before.content.as_ref();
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

/// Returns the content to use after `previous`, unless the `next` one looks cut off.
fn successor(previous: &FileContent, next: FileContent) -> NetworkResult {
    if next.digest == previous.digest {
        return Ok(previous.clone());
    }
    if let (NetworkData::List(before), NetworkData::List(now)) = (&previous.data, &next.data) {
        if now.is_empty() && !before.is_empty() {
            return Err("has no networks any more".to_owned());
        }
        // What is left of "10.1.2.0/24" may be "10.1.2.0/2".
        if previous.ends_with_newline && !next.ends_with_newline && next.bytes < previous.bytes {
            return Err("is shorter than before, and ends in the middle of a line".to_owned());
        }
    }
    Ok(next)
}

fn parse(file: &NetworkFile, bytes: Vec<u8>) -> NetworkResult {
    Ok(FileContent {
        digest: xxh3_64(&bytes),
        bytes: bytes.len(),
        ends_with_newline: bytes.ends_with(b"\n"),
        data: match file {
            NetworkFile::Countries(_) => NetworkData::Countries(CountryDatabase::new(bytes)?),
            // A process that starts cannot know whether the file has been truncated.
            NetworkFile::List(_) if bytes.trim_ascii().is_empty() => {
                return Err(
                    "is empty; write a comment into it if it has no networks yet".to_owned(),
                );
            }
            NetworkFile::List(_) => {
                let text = without_byte_order_marks(String::from_utf8_lossy(&bytes).into_owned());
                NetworkData::List(Arc::new(parse_networks(&text)?.into_iter().collect()))
            }
        },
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
    fn list_that_is_cut_inside_a_line_or_before_its_networks_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = NetworkFile::List(folder.path().join("list"));
        let text = b"# bogons\r\n0.0.0.0/8 ; this network\n\n192.0.2.0/24\n";
        let good = after_writing(&file, text, &LoadedFile::default());
        assert_eq!(good.error, None);
        for length in 0..text.len() {
            let cut = after_writing(&file, &text[..length], &good);
            let is_shorter_list = length > 10 && text[length - 1] == b'\n';
            assert_eq!(cut.error.is_none(), is_shorter_list, "{length}");
            assert_eq!(cut.content == good.content, !is_shorter_list, "{length}");
            assert_eq!(after_writing(&file, text, &cut), good);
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
