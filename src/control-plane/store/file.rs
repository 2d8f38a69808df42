//! The file of a local store, or of a copy of etcd, in the format of redb.
//!
//! redb keeps two copies of the root and switches between them by one checksummed write after
//! everything else is on the disk, so a kill leaves the old state or the new one. Commits wait for
//! the disk (`Durability::Immediate`), so all functions block. Only one process can have the file
//! open, and only its owner can read it, because a configuration may contain secrets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use redb::backends::FileBackend;
use redb::{
    Database, Durability, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition,
};
use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::Errno;
use weir_cluster::Formats;
use weir_runtime::fs::files::open_own;

use super::{Content, Revision, StoreError, Write};

/// The store that a file is a copy of.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CopyOrigin {
    /// The id of the remote store.
    pub(super) store: u64,
    /// Time when the copy was last verified to be up to date, in milliseconds since 1970.
    pub(super) verified_unix_millis: u64,
}

/// The format of the file.
const FORMAT: u8 = 2;

/// Records by key.
const OBJECTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("objects");

/// In a copy of a remote store: the writes that turn the copied records into the last state that
/// this node served. `None` removes a record.
const SERVED: TableDefinition<'_, &str, Option<&[u8]>> = TableDefinition::new("served");

/// Numbers about the store itself.
const NUMBERS: TableDefinition<'_, &str, u64> = TableDefinition::new("numbers");

/// Key of the revision.
const REVISION: &str = "revision";

/// Key of the version of this layout.
const LAYOUT: &str = "layout";

/// Key of the id of the store that this is a copy of.
const ORIGIN: &str = "origin";

/// Key of the time when the copy was last verified to be up to date, in ms since 1970.
const VERIFIED: &str = "verified";
/// Key of the revision of the last served state.
const SERVED_REVISION: &str = "served";

/// Maximum time to wait for a file that another process has open. A process opens the copy of a
/// remote store only to read or write it.
const FREE_WITHIN: Duration = Duration::from_millis(800);

/// Interval between two attempts to open the file.
const TRY_EVERY: Duration = Duration::from_millis(2);

/// An open file. After an I/O error, all operations fail until it is opened again.
pub(super) struct StoreFile(Database);

/// The part of a file that is verified when it is opened.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verify {
    Header,
    AllPages,
}

impl StoreFile {
    /// Opens a file, which is created if it does not exist.
    pub(super) fn open(path: &Path, verify: Verify) -> Result<StoreFile, StoreError> {
        StoreFile::open_within(path, verify, FREE_WITHIN)
    }

    /// Like [`StoreFile::open`], but waits up to `limit` for another process to close the file.
    pub(super) fn open_within(
        path: &Path,
        verify: Verify,
        limit: Duration,
    ) -> Result<StoreFile, StoreError> {
        let deadline = Instant::now() + limit;
        loop {
            match catch_damage(|| StoreFile::try_open(path, verify)) {
                Err(StoreError::Busy) if Instant::now() < deadline => sleep(TRY_EVERY),
                opened => return opened,
            }
        }
    }

    fn try_open(path: &Path, verify: Verify) -> Result<StoreFile, StoreError> {
        if is_missing(path) {
            create(path)?;
        } else if fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() == 0) {
            // redb would take it for a new store, but `create` leaves no such file.
            return Err(StoreError::Damaged("its length is 0".to_owned()));
        }
        let file = open_own(path, OFlags::RDWR | OFlags::CREATE).map_err(failed)?;
        let store = StoreFile(database_in(file, verify)?);
        store.revision()?;
        Ok(store)
    }

    #[cfg(test)]
    pub(super) fn with_backend(backend: impl redb::StorageBackend) -> StoreFile {
        StoreFile(Database::builder().create_with_backend(backend).unwrap())
    }

    /// Returns the revision; `None` if nothing was ever written.
    pub(super) fn revision(&self) -> Result<Option<Revision>, StoreError> {
        revision(&self.0.begin_read().map_err(failed)?)
    }

    /// Reads the whole content.
    pub(super) fn read_all(&self) -> Result<Content, StoreError> {
        let reading = self.0.begin_read().map_err(failed)?;
        let Some(revision) = revision(&reading)? else {
            return Ok(Content::default());
        };
        let mut content = Content {
            revision,
            ..Content::default()
        };
        let objects = reading.open_table(OBJECTS).map_err(failed)?;
        for record in objects.iter().map_err(failed)? {
            let (key, record) = record.map_err(failed)?;
            content
                .records
                .insert(key.value().to_owned(), record.value().to_owned());
        }
        Ok(content)
    }

    /// Takes the store from the revision `expected` to `next`. Adds the writes that would undo this
    /// to `undo`, even if it fails.
    pub(super) fn write_all(
        &self,
        expected: Revision,
        next: Revision,
        writes: &[Write],
        undo: &mut BTreeMap<String, Option<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        let mut writing = self.0.begin_write().map_err(failed)?;
        writing
            .set_durability(Durability::Immediate)
            .map_err(failed)?;
        // Otherwise redb would take a damaged last commit for an interrupted one, and drop it.
        writing.set_two_phase_commit(true);
        {
            let mut numbers = writing.open_table(NUMBERS).map_err(failed)?;
            let now = Revision(
                numbers
                    .get(REVISION)
                    .map_err(failed)?
                    .map_or(0, |number| number.value()),
            );
            if now != expected {
                // Dropping the transaction rolls it back.
                return Err(StoreError::Conflict { now });
            }
            numbers.insert(LAYOUT, u64::from(FORMAT)).map_err(failed)?;
            numbers.insert(REVISION, next.0).map_err(failed)?;
            let mut objects = writing.open_table(OBJECTS).map_err(failed)?;
            for (key, record) in writes {
                let previous = match record {
                    Some(record) => objects.insert(&**key, &**record).map_err(failed)?,
                    None => objects.remove(&**key).map_err(failed)?,
                };
                undo.entry(key.clone())
                    .or_insert_with(|| previous.map(|record| record.value().to_owned()));
            }
        }
        writing.commit().map_err(failed)
    }

    /// Makes this store a copy of another, and records the last served state. A newer copy of the
    /// same store is not overwritten, because in an upgrade both processes write the copy, and one
    /// of them may be behind. `written` is the state that this process has copied last; if the file
    /// still has it, the file is not read.
    pub(super) fn replace_all(
        &self,
        origin: CopyOrigin,
        content: &Content,
        served: Option<&Content>,
        written: Option<&Content>,
    ) -> Result<(), StoreError> {
        let is_same_store = self.origin()?.is_some_and(|own| own.store == origin.store);
        let own_revision = self.revision()?;
        let copied = if is_same_store { own_revision } else { None };
        if copied > Some(content.revision) {
            return Ok(());
        }
        let before = match written.filter(|written| Some(written.revision) == copied) {
            Some(written) => written.clone(),
            None => self.read_all()?,
        };
        let mut writing = self.0.begin_write().map_err(failed)?;
        writing
            .set_durability(Durability::Immediate)
            .map_err(failed)?;
        {
            let mut numbers = writing.open_table(NUMBERS).map_err(failed)?;
            for (key, number) in [
                (LAYOUT, FORMAT.into()),
                (REVISION, content.revision.0),
                (ORIGIN, origin.store),
                (VERIFIED, origin.verified_unix_millis),
                (
                    SERVED_REVISION,
                    served.map_or(0, |served| served.revision.0),
                ),
            ] {
                numbers.insert(key, number).map_err(failed)?;
            }
            let mut objects = writing.open_table(OBJECTS).map_err(failed)?;
            for (key, record) in content.writes_since(&before) {
                match record {
                    Some(record) => objects.insert(&*key, &*record).map_err(failed)?,
                    None => objects.remove(&*key).map_err(failed)?,
                };
            }
            let mut back = writing.open_table(SERVED).map_err(failed)?;
            back.retain(|_, _| false).map_err(failed)?;
            let writes = served.map(|served| served.writes_since(content));
            for (key, record) in writes.unwrap_or_default() {
                back.insert(&*key, record.as_deref()).map_err(failed)?;
            }
        }
        writing.commit().map_err(failed)
    }

    /// Returns the last served state from a copy that holds `content`.
    pub(super) fn served(&self, content: &Content) -> Result<Option<Content>, StoreError> {
        let reading = self.0.begin_read().map_err(failed)?;
        let Some(numbers) = StoreNumbers::read(&reading)? else {
            return Ok(None);
        };
        let Some(revision) = numbers
            .get(SERVED_REVISION)?
            .filter(|revision| *revision > 0)
        else {
            return Ok(None);
        };
        let mut served = Content {
            revision: Revision::read(revision)?,
            records: content.records.clone(),
        };
        let back = reading.open_table(SERVED).map_err(failed)?;
        for write in back.iter().map_err(failed)? {
            let (key, record) = write.map_err(failed)?;
            match record.value() {
                Some(record) => served
                    .records
                    .insert(key.value().to_owned(), record.to_owned()),
                None => served.records.remove(key.value()),
            };
        }
        Ok(Some(served))
    }

    /// Returns the origin if this store is a copy.
    pub(super) fn origin(&self) -> Result<Option<CopyOrigin>, StoreError> {
        let reading = self.0.begin_read().map_err(failed)?;
        let Some(numbers) = StoreNumbers::read(&reading)? else {
            return Ok(None);
        };
        let verified_unix_millis = numbers.get(VERIFIED)?.unwrap_or_default();
        Ok(numbers.get(ORIGIN)?.map(|store| CopyOrigin {
            store,
            verified_unix_millis,
        }))
    }
}

/// Runs `work` on a file whose pages may be damaged. redb can panic when it reads such a page.
pub(super) fn catch_damage<T>(
    work: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|_| Err(StoreError::Damaged("a page is invalid".to_owned())))
}

/// The numbers about a store, as of one transaction.
struct StoreNumbers(ReadOnlyTable<&'static str, u64>);

impl StoreNumbers {
    /// Returns `None` if the store was never written.
    fn read(reading: &ReadTransaction) -> Result<Option<StoreNumbers>, StoreError> {
        match reading.open_table(NUMBERS) {
            Ok(table) => Ok(Some(StoreNumbers(table))),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    fn get(&self, key: &str) -> Result<Option<u64>, StoreError> {
        let number = self.0.get(key).map_err(failed)?;
        Ok(number.map(|number| number.value()))
    }
}

/// Returns the revision of a store, or none if it was never written.
fn revision(reading: &ReadTransaction) -> Result<Option<Revision>, StoreError> {
    let Some(numbers) = StoreNumbers::read(reading)? else {
        return Ok(None);
    };
    match numbers.get(LAYOUT)? {
        Some(format) if format == u64::from(FORMAT) => {
            numbers.get(REVISION)?.map(Revision::read).transpose()
        }
        other => Err(StoreError::Format {
            found: other.unwrap_or_default(),
            reads: Formats::new(FORMAT, FORMAT),
            is_forged: false,
        }),
    }
}

fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Creates an empty store. redb cannot open a file whose creation was interrupted, so the file gets
/// its name only when it is complete. It is renamed, because a kill could leave a second hard link,
/// which `open_own` rejects.
fn create(path: &Path) -> Result<(), StoreError> {
    let draft = path.with_added_extension("creating");
    let file = open_own(&draft, OFlags::RDWR | OFlags::CREATE).map_err(failed)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
        Errno::WOULDBLOCK => StoreError::Busy,
        other => failed(io::Error::from(other)),
    })?;
    if !is_missing(path) {
        // Another process had the lock first.
        let _ = fs::remove_file(&draft);
        return Ok(());
    }
    file.set_len(0).map_err(failed)?;
    let _locked = database_in(file, Verify::Header)?;
    fs::rename(&draft, path).map_err(failed)?;
    // A new file is durable only once its directory is synced.
    let folder = File::open(path.with_file_name(".")).map_err(failed)?;
    folder.sync_all().map_err(failed)
}

fn database_in(file: File, verify: Verify) -> Result<Database, StoreError> {
    let backend = FileBackend::new(file).map_err(failed)?;
    Database::builder()
        .set_check_integrity_on_open(verify == Verify::AllPages)
        .create_with_backend(backend)
        .map_err(failed)
}

fn failed(error: impl Into<redb::Error>) -> StoreError {
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => StoreError::Busy,
        redb::Error::Corrupted(why) => StoreError::Damaged(why),
        // No version of weir has written an older format of redb.
        redb::Error::UpgradeRequired(_) => StoreError::Damaged("invalid header".to_owned()),
        redb::Error::Io(error) => match error.kind() {
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
                StoreError::Damaged(error.to_string())
            }
            _ => StoreError::Failed(error.to_string()),
        },
        other => StoreError::Failed(other.to_string()),
    }
}
