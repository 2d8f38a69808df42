//! A node's local copy of a remote store, from which it starts while that store is unavailable.
//!
//! The copy is an embedded store, so it can be exported like one. It is open only while it is read
//! or written, so that the next process of the node can open it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::file::{CopyOrigin, StoreFile, Verify, catch_damage};
use super::{Content, StoreError};

/// Maximum time for which a starting process waits for the copy. In an upgrade, the old process may
/// be writing it, which takes as long as the disk needs. A write that fails is tried again later,
/// but a failed read ends the upgrade.
const READ_WITHIN: Duration = Duration::from_secs(20);

/// The content of a local copy.
#[derive(Debug)]
pub(super) struct Copied {
    pub(super) origin: CopyOrigin,
    /// The newest content of the remote store.
    pub(super) content: Content,
    /// The last state of the store that the node has served.
    pub(super) served: Option<Content>,
}

/// Reads the copy in a file, if the file exists. Blocks.
///
/// # Errors
/// If the file exists, but cannot be read or is not a copy.
pub(super) fn read(path: &Path) -> Result<Option<Copied>, StoreError> {
    if !path.exists() {
        return Ok(None);
    }
    read_existing(path).map_err(|error| match error {
        StoreError::Damaged(_) => error,
        other => StoreError::Failed(format!("the copy {}: {other}", path.display())),
    })
}

fn read_existing(path: &Path) -> Result<Option<Copied>, StoreError> {
    let file = StoreFile::open_within(path, Verify::AllPages, READ_WITHIN)?;
    let content = file.read_all()?;
    match file.origin()? {
        Some(origin) => Ok(Some(Copied {
            origin,
            served: file.served(&content)?,
            content,
        })),
        None if content.records.is_empty() => Ok(None),
        None => Err(StoreError::Failed(
            "this is an independent store, not a copy; use another file".to_owned(),
        )),
    }
}

/// Returns the content of the file if it is a local store rather than a copy. Blocks.
///
/// # Errors
/// If the file exists, but cannot be read.
pub(super) fn read_local_store(path: &Path) -> Result<Option<Content>, StoreError> {
    if !path.exists() {
        return Ok(None);
    }
    let file = match StoreFile::open_within(path, Verify::AllPages, READ_WITHIN) {
        // The caller goes on to read it as a copy, and handles the damage then.
        Err(StoreError::Damaged(_)) => return Ok(None),
        opened => opened?,
    };
    if file.origin()?.is_some() {
        return Ok(None);
    }
    let content = file.read_all()?;
    Ok((!content.records.is_empty()).then_some(content))
}

/// Writes the copy, and replaces one that is damaged. `written` is the state that this process has
/// copied last. Blocks.
///
/// # Errors
/// If the file cannot be opened or written.
pub(super) fn write(
    path: &Path,
    origin: CopyOrigin,
    content: &Content,
    served: Option<&Content>,
    written: Option<&Content>,
) -> Result<(), StoreError> {
    // Verifying all pages would take too long for each revision.
    let replace =
        || StoreFile::open(path, Verify::Header)?.replace_all(origin, content, served, written);
    match catch_damage(replace) {
        Err(StoreError::Damaged(why)) => {
            set_aside(path, &why)?;
            replace()
        }
        result => result,
    }
}

/// Renames a damaged copy, so that a new one is made. Blocks.
///
/// # Errors
/// If it cannot be renamed.
pub(super) fn set_aside(path: &Path, why: &str) -> Result<(), StoreError> {
    let aside = path.with_added_extension("damaged");
    fs::rename(path, &aside).map_err(|error| {
        StoreError::Failed(format!("cannot rename the damaged copy ({why}): {error}"))
    })?;
    tracing::warn!(
        why,
        "this node's copy of etcd is damaged: it was renamed to {}, and is made again from etcd",
        aside.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Embedded, Revision, Store as _};

    #[tokio::test]
    async fn a_copy_is_replaced_whole_but_not_by_an_older_state_of_its_store() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("copy.redb");
        assert!(read(&path).unwrap().is_none());
        // Only at the second write is the first state still in the file.
        let (mut first, mut newest, mut served) = (None, None, None);
        for (store, revision, keys) in [
            (7, 5, &["a", "b"][..]),
            (7, 9, &["b", "c"]),
            (7, 8, &["a"]),
            (6, 3, &[]),
        ] {
            let records = keys
                .iter()
                .map(|key| ((*key).to_owned(), vec![revision as u8]));
            let content = Content {
                revision: Revision(revision),
                records: records.collect(),
            };
            let origin = CopyOrigin {
                store,
                verified_unix_millis: 100 + revision,
            };
            let before = newest.clone().map(|(_, content)| content);
            write(&path, origin, &content, before.as_ref(), first.as_ref()).unwrap();
            first.get_or_insert_with(|| content.clone());
            if revision != 8 {
                newest = Some((origin, content));
                served = before;
            }
            let copied = read(&path).unwrap().unwrap();
            let read = (copied.origin, copied.content);
            assert_eq!(
                (Some(read), copied.served),
                (newest.clone(), served.clone())
            );
        }
    }

    #[test]
    fn a_copy_that_another_process_has_open_for_a_moment_is_read_and_written() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("copy.redb");
        let content = Content {
            revision: Revision(1),
            ..Content::default()
        };
        let origin = CopyOrigin {
            store: 7,
            verified_unix_millis: 1,
        };
        write(&path, origin, &content, None, None).unwrap();
        std::thread::scope(|scope| {
            let keep_open = |millis| {
                let open = Embedded::open(&path).unwrap();
                scope.spawn(move || {
                    std::thread::sleep(Duration::from_millis(millis));
                    drop(open);
                });
            };
            // As long as a write takes on a disk that stalls.
            keep_open(1200);
            assert_eq!(read_local_store(&path), Ok(None));
            keep_open(1200);
            assert!(read(&path).unwrap().is_some());
            keep_open(50);
            write(&path, origin, &content, None, None).unwrap();
        });
    }

    #[test]
    fn copy_that_is_damaged_while_the_node_runs_is_replaced_by_the_next_write() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("copy.redb");
        let content = Content {
            revision: Revision(1),
            records: [("a".to_owned(), vec![1])].into_iter().collect(),
        };
        let origin = CopyOrigin {
            store: 7,
            verified_unix_millis: 1,
        };
        write(&path, origin, &content, None, None).unwrap();
        let whole = fs::read(&path).unwrap();
        let mut head = whole.clone();
        head[8192..].fill(0);
        for bytes in [&[][..], &whole[..whole.len() / 2], &vec![0; 8192], &head] {
            fs::write(&path, bytes).unwrap();
            assert!(matches!(read(&path), Err(StoreError::Damaged(_))));
            fs::write(&path, bytes).unwrap();
            write(&path, origin, &content, None, Some(&content)).unwrap();
            assert_eq!(read(&path).unwrap().unwrap().content, content);
            fs::remove_file(folder.path().join("copy.redb.damaged")).unwrap();
        }
    }

    #[tokio::test]
    async fn a_store_of_its_own_is_no_copy_and_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("store.redb");
        let own = Embedded::open(&path).unwrap();
        let writes = vec![("a".to_owned(), Some(b"1".to_vec()))];
        own.commit(Revision(0), writes).await.unwrap();
        let before = own.load().await.unwrap();
        drop(own);
        let told = read(&path).unwrap_err().to_string();
        assert!(told.contains("not a copy"), "{told}");
        assert_eq!(Embedded::open(&path).unwrap().read_all(), Ok(before));
    }
}
