//! Caches what was parsed from files, such as certificates.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;

use weir_runtime::fs::watch::ChangedNames;

use super::parallel;
use crate::discovery::files::{self, FileVersion};

/// Files that are read together.
pub(super) type Paths = Vec<PathBuf>;

/// The parsed content of files. If a file becomes invalid, its last good content stays.
pub(super) struct Cache<T>(HashMap<Paths, KnownFile<T>>);

pub(super) struct KnownFile<T> {
    versions: Vec<FileVersion>,
    /// The first path as text.
    pub(super) place: Arc<str>,
    /// The last good content.
    pub(super) value: Option<T>,
    /// The error in the file as it is now, if it has one.
    pub(super) error: Option<Arc<str>>,
    /// True if `error` was not logged yet.
    is_error_new: bool,
    /// True if the last call of [`Cache::read`] wanted this file.
    is_used: bool,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Cache(HashMap::new())
    }
}

impl<T: Clone + Send + Sync> Cache<T> {
    /// Does the same as [`Cache::add`], and removes all files that are not wanted. Returns whether
    /// anything has changed.
    pub(super) fn read<'w>(
        &mut self,
        wanted: impl Iterator<Item = &'w Paths> + Clone,
        changed: &ChangedNames,
        read: impl Fn(&Paths) -> Result<T, String> + Sync,
    ) -> bool {
        let is_new = self.add(wanted.clone(), changed, read);
        self.0.values_mut().for_each(|file| file.is_used = false);
        for paths in wanted {
            if let Some(file) = self.0.get_mut(paths) {
                file.is_used = true;
            }
        }
        let count = self.0.len();
        self.0.retain(|_, file| file.is_used);
        is_new || self.0.len() < count
    }

    /// Reads each of the `wanted` files that is new or has changed. Returns whether there are any.
    pub(super) fn add<'w>(
        &mut self,
        wanted: impl Iterator<Item = &'w Paths>,
        changed: &ChangedNames,
        read: impl Fn(&Paths) -> Result<T, String> + Sync,
    ) -> bool {
        let files = &self.0;
        let suspects: Vec<&Paths> = wanted
            .filter(|paths| may_have_changed(paths, changed) || !files.contains_key(*paths))
            .collect();
        let found = parallel::map(&suspects, |paths| {
            let versions: Vec<_> = paths.iter().map(|path| files::file_version(path)).collect();
            let known = files.get(*paths);
            let is_same = known.is_some_and(|file| file.versions == versions);
            (!is_same).then(|| (versions, read(paths)))
        });
        let mut is_new = false;
        for (paths, found) in suspects.into_iter().zip(found) {
            if let Some((versions, result)) = found {
                is_new = true;
                let before = self.0.remove(paths);
                let file = KnownFile::new(paths, versions, result, before);
                self.0.insert(paths.clone(), file);
            }
        }
        is_new
    }

    /// Reads the `wanted` files that are not in use, and returns their errors. With
    /// `includes_used`, returns the errors of all `wanted` files, but adopts no content.
    pub(super) fn errors<'w>(
        &mut self,
        wanted: impl Iterator<Item = &'w Paths>,
        includes_used: bool,
        read: impl Fn(&Paths) -> Result<T, String> + Sync,
    ) -> Vec<String> {
        if includes_used {
            return self.current_errors(wanted.collect(), read);
        }
        let new: Vec<&Paths> = wanted
            .filter(|paths| self.0.get(*paths).is_none_or(|file| !file.is_used))
            .collect();
        self.add(new.iter().copied(), &None, read);
        let new = new.into_iter().filter_map(|paths| self.0.get(paths));
        new.filter_map(|file| Some(format!("{}: {}", file.place, file.error.as_ref()?)))
            .collect()
    }

    fn current_errors(
        &self,
        wanted: Vec<&Paths>,
        read: impl Fn(&Paths) -> Result<T, String> + Sync,
    ) -> Vec<String> {
        let errors = parallel::map(&wanted, |paths| {
            let versions: Vec<_> = paths.iter().map(|path| files::file_version(path)).collect();
            let known = self.0.get(*paths).filter(|file| file.versions == versions);
            match known {
                Some(file) => file.error.as_deref().map(str::to_owned),
                None => read(paths).err(),
            }
        });
        let errors = wanted.iter().zip(errors);
        errors
            .filter_map(|(paths, error)| Some(format!("{}: {}", paths[0].display(), error?)))
            .collect()
    }

    /// Logs the errors that were not logged before.
    pub(super) fn log_errors(&mut self) {
        let mut files: Vec<_> = self
            .0
            .values_mut()
            .filter(|file| file.is_error_new)
            .collect();
        files.sort_by(|a, b| a.place.cmp(&b.place));
        for file in files {
            file.is_error_new = false;
            if let Some(error) = &file.error {
                let kept = match file.value {
                    Some(_) => "; what was read before stays in use",
                    None => "",
                };
                tracing::error!("{}: {error}{kept}", file.place);
            }
        }
    }

    /// Returns whether there are errors that were not logged yet.
    pub(super) fn has_new_errors(&self) -> bool {
        self.0.values().any(|file| file.is_error_new)
    }

    pub(super) fn get(&self, paths: &Paths) -> Option<&KnownFile<T>> {
        self.0.get(paths)
    }

    /// Returns the last good content of all files.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().filter_map(|file| file.value.as_ref())
    }

    /// Returns the last good content.
    pub(super) fn value(&self, paths: &Paths) -> Option<T> {
        self.get(paths)?.value.clone()
    }
}

impl<T> KnownFile<T> {
    fn new(
        paths: &Paths,
        versions: Vec<FileVersion>,
        read: Result<T, String>,
        before: Option<KnownFile<T>>,
    ) -> KnownFile<T> {
        let is_used = before.as_ref().is_some_and(|before| before.is_used);
        let (value, error) = match read {
            Ok(value) => (Some(value), None),
            Err(error) => (before.and_then(|before| before.value), Some(error)),
        };
        KnownFile {
            versions,
            place: paths[0].display().to_string().into(),
            value,
            is_error_new: error.is_some(),
            error: error.map(Arc::from),
            is_used,
        }
    }
}

fn may_have_changed(paths: &Paths, changed: &ChangedNames) -> bool {
    changed.as_ref().is_none_or(|names| {
        // Kubernetes replaces all files of a secret by replacing this link.
        if names.contains(OsStr::new("..data")) {
            return true;
        }
        let mut own = paths.iter().filter_map(|path| path.file_name());
        own.any(|name| names.contains(name))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn only_new_and_changed_files_are_read() {
        let folder = tempfile::tempdir().unwrap();
        let path = |number: usize| folder.path().join(number.to_string());
        let wanted: Vec<Paths> = (0..100).map(|number| vec![path(number)]).collect();
        wanted.iter().for_each(|it| fs::write(&it[0], "1").unwrap());
        let (mut cache, count) = (Cache::default(), AtomicUsize::new(0));
        let mut read = |wanted: &[Paths], changed: &ChangedNames| {
            let is_new = cache.read(wanted.iter(), changed, |paths| {
                count.fetch_add(1, Ordering::Relaxed);
                fs::read_to_string(&paths[0]).map_err(|error| error.to_string())
            });
            (is_new, count.swap(0, Ordering::Relaxed))
        };
        assert_eq!(read(&wanted, &None), (true, 100));
        assert_eq!(read(&wanted, &None), (false, 0));
        fs::write(path(7), "22").unwrap();
        fs::write(path(8), "22").unwrap();
        assert_eq!(read(&wanted, &Some(["7".into()].into())), (true, 1));
        assert_eq!(read(&wanted, &None), (true, 1));
        assert_eq!(read(&wanted[1..], &None), (true, 0));
        assert_eq!(read(&wanted, &Some([].into())), (true, 1));
    }

    #[test]
    fn damage_of_a_file_in_use_is_reported_and_its_good_content_stays() {
        let folder = tempfile::tempdir().unwrap();
        let paths = [vec![folder.path().join("a")]];
        let read = |paths: &Paths| match fs::read_to_string(&paths[0]).unwrap() {
            text if text == "bad" => Err("is damaged".to_owned()),
            text => Ok(text),
        };
        fs::write(&paths[0][0], "good").unwrap();
        let mut cache = Cache::default();
        cache.read(paths.iter(), &None, read);
        assert!(cache.errors(paths.iter(), true, read).is_empty());
        fs::write(&paths[0][0], "bad").unwrap();
        assert!(cache.errors(paths.iter(), false, read).is_empty());
        let found = cache.errors(paths.iter(), true, read);
        assert!(
            found.len() == 1 && found[0].ends_with("a: is damaged"),
            "{found:?}"
        );
        assert_eq!(cache.value(&paths[0]).as_deref(), Some("good"));
        assert!(
            cache.read(paths.iter(), &None, read),
            "the change is still new"
        );
    }
}
