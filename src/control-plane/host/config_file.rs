//! Reads the configuration file with the files that it includes.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use weir_config::{
    Config, ConfigErrors, Opened, Problem, ProblemKind, SecretSet, Source, parsed_file_bytes,
};
use weir_document::footprint::{MemoryAllowance, MemoryShortfall};
use weir_document::{
    CheckedDocument, Document, FileVersion, Split, split_exactly, split_source, validate_change,
};
use weir_runtime::fs::files::{READ_WITHIN, read_text, read_verbatim, within};
use weir_runtime::process::user::Permission;

/// Maximum size of a configuration file.
pub const CONFIG_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum size of a file whose text is inserted for `file:PATH`.
const TEXT_FILE_BYTES_MAX: usize = 1024 * 1024;

/// The number of copies of an inserted text while a file is parsed.
const INSERTED_COPIES: u64 = 3;

/// Reads and validates a configuration, and replaces environment variables in it by their values.
///
/// # Errors
/// Returns every error in the configuration files, or the reason why a file cannot be read.
pub fn read(path: &Path) -> Result<(Split, Config), ConfigErrors> {
    read_after(path, None, &MemoryAllowance::default())
}

/// Same as [`read`], but validates only the objects that differ from those of `known`.
///
/// # Errors
/// As for [`read`]. It also stops before a step that would exceed the `allowance`.
pub fn read_after(
    path: &Path,
    known: Option<CheckedDocument<'_>>,
    allowance: &MemoryAllowance,
) -> Result<(Split, Config), ConfigErrors> {
    let failed = |what: &str| unreadable(&path.display().to_string(), what);
    let unaffordable = |shortfall: MemoryShortfall| failed(&shortfall.to_string());
    let opened = OpenedFiles::new(allowance);
    let source = opened.source(path)?;
    allowance.check().map_err(unaffordable)?;
    let (mut split, config) = match known.and_then(|known| read_changes(&source, known, allowance))
    {
        Some(read) => read,
        None => {
            let split = split_source(&source);
            if let Ok(split) = &split {
                allowance
                    .charge_document(&split.document)
                    .map_err(unaffordable)?;
            }
            // Its errors come first, because they have their lines.
            let config = weir_config::load_source(&source)?;
            (split.map_err(|error| failed(&error))?, config)
        }
    };
    let versions: Option<Vec<_>> = opened.versions.into_inner().into_iter().collect();
    split.document.read_from = versions.map(Into::into);
    Ok((split, config))
}

/// Returns `None` if there may be something new to report, because only the text has the lines.
fn read_changes(
    source: &Source,
    known: CheckedDocument<'_>,
    allowance: &MemoryAllowance,
) -> Option<(Split, Config)> {
    let mut split = split_exactly(source).filter(|split| split.process == *known.process)?;
    split.document.share_with(known.document);
    // If this attempt fails, its memory is free again for the next.
    let attempt = allowance.clone();
    attempt
        .charge_change(known.document, known.config, &split.document)
        .ok()?;
    let config =
        validate_change(known.process, known.document, known.config, &split.document).ok()?;
    // Some warnings about listeners apply only to files.
    let has_news = config.listeners != known.config.listeners
        || config
            .warnings
            .iter()
            .any(|warning| !known.config.warnings.contains(warning));
    if has_news {
        return None;
    }
    allowance
        .charge(|| attempt.charged() - allowance.charged())
        .ok()?;
    Some((split, config))
}

/// Reports whether [`read`] would certainly return this document again. Opens no file.
#[must_use]
pub fn is_unchanged(document: &Document) -> bool {
    document.read_from.clone().is_some_and(|versions| {
        let compared = within(READ_WITHIN, move || {
            let mut versions = versions.iter();
            versions.all(|(path, version)| file_version(path) == *version)
        });
        compared.unwrap_or(false)
    })
}

#[must_use]
pub fn file_version(path: &Path) -> FileVersion {
    let file = fs::metadata(path).ok()?;
    Some((
        file.dev(),
        file.ino(),
        file.size(),
        file.ctime(),
        file.ctime_nsec(),
    ))
}

/// Same as [`read`], but returns the text of the files instead of their objects.
///
/// # Errors
/// As for [`read`], and for closed routes.
pub fn load(path: &Path) -> Result<(Source, Config), ConfigErrors> {
    let source = OpenedFiles::new(&MemoryAllowance::default()).source(path)?;
    let config = weir_config::load_source(&source)?;
    reject_closed_routes(&config)?;
    Ok((source, config))
}

/// Checks that no route is closed. A node that has a store would still start with one.
///
/// # Errors
/// The closed routes and shard rules.
pub fn reject_closed_routes(config: &Config) -> Result<(), ConfigErrors> {
    let errors: Vec<_> = config
        .warnings
        .iter()
        .filter(|warning| matches!(warning.kind, ProblemKind::ClosedRoute { .. }))
        .cloned()
        .collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ConfigErrors { errors, more: 0 })
    }
}

/// Returns a configuration as JSON, with the strings that are secrets by their origin. It may be
/// incomplete: its values are not validated. A part of a configuration gets no listeners that it
/// does not have.
///
/// # Errors
/// Every syntax error in its files, or why a file cannot be read.
pub fn parse(path: &Path, is_part: bool) -> Result<(serde_json::Value, SecretSet), ConfigErrors> {
    let source = OpenedFiles::new(&MemoryAllowance::default()).source(path)?;
    weir_config::to_json(&if is_part { source.as_part() } else { source })
}

/// Reports whether a file has only sites, groups and the like, as files have that others include.
#[must_use]
pub fn is_part(path: &Path) -> bool {
    const OBJECTS: [&str; 5] = ["certificate", "group", "network", "shard", "site"];
    let Ok(text) = read_text(path, CONFIG_BYTES_MAX) else {
        return false;
    };
    text.parse::<toml::Table>()
        .is_ok_and(|table| table.keys().all(|key| OBJECTS.contains(&&**key)))
}

/// Reads the files of a configuration.
struct OpenedFiles<'a> {
    /// The files and directories that were read, with their versions. `None` stands for the files
    /// whose text is inserted for `file:PATH`.
    versions: RefCell<Vec<Option<(PathBuf, FileVersion)>>>,
    allowance: &'a MemoryAllowance,
}

impl OpenedFiles<'_> {
    fn new(allowance: &MemoryAllowance) -> OpenedFiles<'_> {
        OpenedFiles {
            versions: RefCell::default(),
            allowance,
        }
    }

    fn source(&self, path: &Path) -> Result<Source, ConfigErrors> {
        let name = path.display().to_string();
        let text = self
            .text(path)
            .map_err(|error| unreadable(&name, &error.to_string()))?;
        let source = Source::new(&name, &text);
        Ok(source.complete(variable, &|pattern, including| {
            self.open(pattern, including)
        }))
    }

    /// Reads the files that a pattern of `include` matches, in the order of their names.
    fn open(&self, pattern: &str, including: &str) -> Opened {
        let pattern = Path::new(including).with_file_name(pattern);
        // Further files may come to match.
        self.note(&pattern.with_file_name("."));
        let paths =
            matching(&pattern).map_err(|error| format!("{}: {error}", pattern.display()))?;
        let strings = paths.into_iter().map(|path| {
            let name = path.display().to_string();
            self.text(&path)
                .map(|text| (name.clone(), text))
                .map_err(|error| format!("{name}: {error}"))
        });
        strings.collect()
    }

    fn text(&self, path: &Path) -> io::Result<String> {
        self.note(path);
        // The source has a copy of the text.
        self.allowance
            .charge(|| 2 * file_size(path))
            .map_err(io::Error::other)?;
        let text = read_text(path, CONFIG_BYTES_MAX)?;
        self.allowance
            .charge(|| parsed_file_bytes(&text) + INSERTED_COPIES * inserted_bytes(path, &text))
            .map_err(io::Error::other)?;
        if text.contains("${file:") {
            self.versions.borrow_mut().push(None);
        }
        Ok(text)
    }

    fn note(&self, path: &Path) {
        // A file system may never respond, and then reading the file fails.
        let noted = path.to_owned();
        let version = within(READ_WITHIN, move || file_version(&noted));
        let version = version.ok().map(|version| (path.to_owned(), version));
        self.versions.borrow_mut().push(version);
    }
}

/// Returns the size of a file; 0 if that is not known.
fn file_size(path: &Path) -> u64 {
    let path = path.to_owned();
    let size = within(READ_WITHIN, move || Some(fs::metadata(path).ok()?.size()));
    size.ok().flatten().unwrap_or(0)
}

/// Returns the size of all files that are inserted into the `text` of the file at `path`.
fn inserted_bytes(path: &Path, text: &str) -> u64 {
    let variables = text.split("${file:").skip(1);
    let names = variables.filter_map(|rest| Some(rest.split_once('}')?.0));
    names
        .map(|name| file_size(&path.with_file_name(name)))
        .sum()
}

/// Returns the value of an environment variable or, if the name is `file:PATH`, the text of that
/// file without the final newline.
fn variable(name: &str) -> Option<String> {
    let Some(path) = name.strip_prefix("file:") else {
        return std::env::var(name).ok();
    };
    let path = PathBuf::from(path);
    let read = within(READ_WITHIN, move || {
        read_verbatim(&path, TEXT_FILE_BYTES_MAX)
    });
    let text = read.ok()?.ok()?;
    Some(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}

fn unreadable(name: &str, what: &str) -> ConfigErrors {
    let problem = Problem {
        file: name.to_owned(),
        line: 0,
        column: 0,
        key: String::new(),
        what: what.to_owned(),
        fix: "name another file with -c FILE, or correct this one".to_owned(),
        kind: ProblemKind::Other,
    };
    ConfigErrors {
        errors: vec![problem],
        more: 0,
    }
}

/// Returns the files that match a path whose last component may contain `*`.
fn matching(pattern: &Path) -> io::Result<Vec<PathBuf>> {
    let last = pattern.file_name().unwrap_or_default().to_string_lossy();
    if !last.contains('*') {
        return Ok(vec![pattern.to_owned()]);
    }
    let mut found = Vec::new();
    let entries = fs::read_dir(pattern.parent().unwrap_or(Path::new(".")));
    for entry in entries.map_err(|error| Permission::Read.explain(error))? {
        let entry = entry?;
        if matches(&last, &entry.file_name().to_string_lossy()) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Reports whether a name matches a pattern, in which `*` stands for any characters.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((begin, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let Some(name) = name.strip_prefix(begin) else {
        return false;
    };
    let ends = name.char_indices().map(|(at, _)| at).chain([name.len()]);
    ends.into_iter().any(|at| matches(rest, &name[at..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_is_read_again_shares_unchanged_objects_and_has_the_same_errors() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("weir.toml");
        let site = |host: &str| format!("[[site]]\nhosts = '{host}'\nbackends = '10.0.0.1:80'\n");
        fs::write(&path, site("a")).unwrap();
        let Split { process, document } = &read(&path).unwrap().0;
        let config = &weir_document::validate(process, document).unwrap();
        let known = Some(CheckedDocument {
            process,
            document,
            config,
        });
        fs::write(&path, site("b") + &site("a")).unwrap();
        let (split, next) = read_after(&path, known, &MemoryAllowance::default()).unwrap();
        assert_eq!(split, read(&path).unwrap().0);
        assert_eq!(next.sites.differences(&config.sites).count(), 1);
        for added in [
            &site("a"),
            "polcy = 1",
            "route = nan",
            "[[site]]\nname = 'site_defaults'",
            "[[site]]\ngroup = 'g'\n[[group]]\nname = 'g'\nbackends = '10.0.0.1:80'\n\
             backend = [{ address = '10.0.0.2:80', health = 'failed' }]",
        ] {
            fs::write(&path, site("a") + added).unwrap();
            assert_eq!(
                read_after(&path, known, &MemoryAllowance::default())
                    .unwrap_err()
                    .errors,
                read(&path).unwrap_err().errors
            );
        }
    }

    #[test]
    fn reading_stops_at_the_allowance_wherever_the_memory_is_needed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("weir.toml");
        let sites = |count: usize, keys: &str| -> String {
            let site = |n| format!("[[site]]\nhosts = 'h{n}'\nreturn.status = 200\n{keys}\n");
            (0..count).map(site).collect()
        };
        let fits = |text: &str| {
            fs::write(&path, text).unwrap();
            let allowance = MemoryAllowance::new(Some(1 << 20));
            let read = read_after(&path, None, &allowance);
            assert_eq!(read.is_ok(), allowance.check().is_ok(), "{text}");
            read.is_ok()
        };
        fs::write(folder.path().join("many.conf"), sites(500, "")).unwrap();
        fs::write(folder.path().join("page"), "x".repeat(30_000)).unwrap();
        let defaults = "[[site_defaults.route]]\npath = '/a'\nreturn.status = 204\n";
        assert!(fits(&sites(30, "")));
        assert!(!fits(&"# A comment.\n".repeat(50_000)));
        assert!(!fits("include = '*.conf'"));
        assert!(!fits(&sites(30, "return.body = '${file:page}'")));
        assert!(!fits(&(sites(30, "") + &defaults.repeat(30))));
    }

    #[test]
    fn closed_rule_is_rejected_behind_any_number_of_warnings() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("weir.toml");
        let mut text = "[[site]]\nhosts = 'a'\nbackends = '10.0.0.1:80'\n".to_owned();
        for number in 0..200 {
            text += &format!("[[site]]\nhosts = 'h{number}'\ngroup = 'a'\n");
            text += "route = [{ return.status = 503 }]\n";
        }
        fs::write(&path, &text).unwrap();
        let Split { process, document } = &read(&path).unwrap().0;
        let config = &weir_document::validate(process, document).unwrap();
        assert!(config.warnings.len() >= 100);
        let known = Some(CheckedDocument {
            process,
            document,
            config,
        });
        text += "[[shard]]\nname = 's'\nkey.header = 'x-forwarded-for'\nmodulo = ['a']";
        fs::write(&path, &text).unwrap();
        assert!(read_after(&path, known, &MemoryAllowance::default()).is_err());
    }

    #[test]
    fn configuration_is_unchanged_until_a_file_is_edited_or_removed() {
        let folder = tempfile::tempdir().unwrap();
        let [path, part] = ["weir.toml", "a.conf"].map(|name| folder.path().join(name));
        fs::write(&path, "include = [\"*.conf\"]\n").unwrap();
        fs::write(&part, "[[site]]\nreturn.status = 200\n").unwrap();
        let first = read(&path).unwrap().0.document;
        assert!(is_unchanged(&first) && !is_unchanged(&Document::default()));
        fs::write(&part, "[[site]]\nreturn.status = 404\n\n").unwrap();
        let second = read(&path).unwrap().0.document;
        assert!(!is_unchanged(&first) && is_unchanged(&second));
        fs::remove_file(&part).unwrap();
        assert!(!is_unchanged(&second));
        fs::write(
            &part,
            "# ${file:/etc/page}\n[[site]]\nreturn.status = 200\n",
        )
        .unwrap();
        assert!(!is_unchanged(&read(&path).unwrap().0.document));
    }

    #[test]
    fn included_files_are_read_in_order_and_name_their_errors() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        fs::create_dir(folder.path().join("conf.d")).unwrap();
        let main = "include = [\"conf.d/*.toml\"]\n[[listener]]\nname = \"web\"\n\
                    address = \"127.0.0.1:1\"\n[[site]]\ngroup = \"b\"\n";
        let group =
            |name: &str| format!("[[group]]\nname = \"{name}\"\nbackends = [\"${{HOST}}\"]\n");
        let path = folder.path().join("weir.toml");
        write("weir.toml", main);
        let group = |name| group(name).replace("${HOST}", "127.0.0.1:9");
        write("conf.d/b.toml", &group("b"));
        write("conf.d/a.toml", &group("a"));
        write("conf.d/a.txt", "not read");
        let (split, config) = read(&path).unwrap();
        let names: Vec<&str> = config.groups.iter().map(|group| &*group.name).collect();
        assert_eq!(names, ["a", "b"]);
        assert!(split.document.contains(&"groups/b".parse().unwrap()));
        write(
            "conf.d/b.toml",
            "[[group]]\nname = \"b\"\npolcy = \"random\"\n[log]\n",
        );
        write("conf.d/c.toml", "[log]\nlevel = \"${WEIR_NOT_SET}\"\n");
        let errors = read(&path).unwrap_err().to_string();
        for told in [
            "conf.d/b.toml:3:1: group[b].polcy: unknown key; fix: write policy",
            "conf.d/c.toml:1:1: [log] is already set on line 4 of ",
        ] {
            assert!(errors.contains(told), "{told}\n{errors}");
        }
        write(
            "conf.d/c.toml",
            "[[site.route]]\npath = \"/\"\ngroup = \"b\"\n",
        );
        let errors = read(&path).unwrap_err().to_string();
        let told = "conf.d/c.toml:1:3: the parts of a [[site]] must be in the same file";
        assert!(errors.contains(told), "{errors}");
        write("weir.toml", "include = \"none.toml\"\n");
        let errors = read(&path).unwrap_err().to_string();
        assert!(errors.contains("weir.toml:1:11: "), "{errors}");
    }

    #[test]
    fn relative_paths_start_at_the_file_in_which_they_stand() {
        let folder = tempfile::tempdir().unwrap();
        let inside = folder.path().join("sites");
        fs::create_dir(&inside).unwrap();
        let path = folder.path().join("weir.toml");
        let listener = "[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n";
        fs::write(&path, format!("include = \"sites/*\"\n{listener}")).unwrap();
        let site = "[[site]]\nhosts = \"a.test\"\ngroup = \"a\"\n\
                    error_page = { status = 503, body = \"${file:../503.html}\" }\n\
                    [[group]]\nname = \"a\"\nbackends_file = \"a.json\"\n\
                    tls = { ca_file = \"/ca.pem\" }\n";
        fs::write(inside.join("a.toml"), site).unwrap();
        fs::write(folder.path().join("503.html"), "later\n").unwrap();
        let (_, config) = read(&path).unwrap();
        let group = &config.groups[0];
        assert_eq!(group.backends_file, Some(inside.join("a.json")));
        let ca_bundles = group.tls.as_ref().unwrap().ca_file.as_deref();
        assert_eq!(ca_bundles, Some(Path::new("/ca.pem")));
        assert_eq!(&*config.sites[0].error_pages[0].body, "later");
    }

    #[test]
    fn stars_match_any_letters() {
        for (pattern, name, expected) in [
            ("*.toml", "a.toml", true),
            ("*.toml", "a.toml~", false),
            ("a*b*", "aXbY", true),
            ("a*b", "ab", true),
            ("a*b", "ba", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}
