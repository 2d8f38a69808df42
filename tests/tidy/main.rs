//! Lints the compiler does not have: module layers, sizes of files and functions, file headers,
//! banned words, and samples that must load.
//!
//! Existing violations are listed below with their current size; entries may shrink or be removed,
//! but not grow. If a rule is wrong, change it here and give the reason; do not work around it in
//! the sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

mod reasons;
mod source;
mod wording;

use source::{
    Source, declared, declared_type, foreign_types, functions, has_tuple_parameter, has_word,
    implemented, imports, module_line, parts, public_type, root_imports,
};

/// The folders of `src` with their layers. A crate imports only from its own folder and from lower
/// layers, so the two planes do not know each other.
const FOLDERS: [(&str, u32); 9] = [
    ("main", 7),
    ("node", 6),
    ("tools", 5),
    ("control-plane", 4),
    ("data-plane", 4),
    ("routing", 3),
    ("protocols", 2),
    ("config", 1),
    ("foundation", 0),
];

/// Imports that are forbidden regardless of layers, with the reason.
const NEVER: [(&[&str], &[&str], &str); 2] = [
    (
        &["runtime"],
        &["hashing", "telemetry"],
        "the runtime moves bytes; higher layers interpret them",
    ),
    (
        &[
            "balance",
            "cluster",
            "config",
            "document",
            "hashing",
            "health",
            "http",
            "nginx",
            "planner",
            "quic",
            "sim",
            "telemetry",
            "tls",
            "trial",
        ],
        &[
            "access_log",
            "authentication",
            "host",
            "admin",
            "control",
            "kubernetes",
            "link",
            "proxy",
            "runtime",
            "store",
        ],
        "logic does not depend on crates that do I/O",
    ),
];

/// The order of the modules in a folder.
struct Floors {
    folder: &'static str,
    /// The path of the folder in its crate.
    module_path: &'static str,
    /// From the highest to the lowest. A module imports only from lower floors, so the modules of
    /// one floor do not know each other.
    floors: &'static [&'static [&'static str]],
    /// The files that may import from any floor, besides the root of the folder.
    exceptions: &'static [&'static str],
}

const FLOORS: [Floors; 4] = [
    Floors {
        folder: "src/data-plane/proxy/",
        module_path: "crate::",
        floors: &[
            &["worker"],
            &["http", "tcp", "udp"],
            &["context"],
            &["journal"],
            &["exchange"],
            &["listeners"],
            &["upstreams"],
            &["transport"],
        ],
        // A connection contains the state of its role.
        exceptions: &["transport/role.rs"],
    },
    Floors {
        folder: "src/control-plane/kubernetes/translate/",
        module_path: "crate::translate::",
        floors: &[
            &["admission"],
            &["gateway", "ingress"],
            &["tenancy"],
            &["plan"],
        ],
        exceptions: &[],
    },
    Floors {
        folder: "src/control-plane/admin/",
        module_path: "crate::",
        floors: &[
            &["interface"],
            &["dashboard", "metrics", "v1"],
            &["budget"],
            &["connection_limit"],
            &["access", "traffic"],
            &["status"],
            &["attention"],
            &["recent"],
            &[
                "clients",
                "inquiries",
                "listeners",
                "problem",
                "site_selection",
                "streaming_body",
            ],
        ],
        exceptions: &[],
    },
    Floors {
        folder: "src/config/",
        module_path: "crate::",
        floors: &[
            &["describe", "key_lines"],
            &["load"],
            &["change"],
            &["validate"],
            &["sections"],
            &["reader"],
        ],
        exceptions: &[
            // `Config` validates itself when it is read, and keeps its index and its trial.
            "sections/mod.rs",
            // The reader carries what sites inherit from the sections before them.
            "reader/problem.rs",
        ],
    },
];

/// The one file of the simulator that reads and writes files.
const SIM_COMMAND: &str = "src/tools/sim/command.rs";

/// Identifiers that only some modules may use, with the reason.
const WORDS: [(&[&str], &[&str], &str); 5] = [
    (
        &["io_uring::", "libc::"],
        &["runtime"],
        "only the runtime makes system calls, so that everything else is testable without it",
    ),
    (
        &[
            "Instant::now",
            "SystemTime::now",
            "thread_rng",
            "thread::sleep",
        ],
        &[
            "runtime",
            "store",
            "control",
            "access_log",
            "authentication",
            "host",
            "admin",
            "node",
            "bench",
            "ctl",
            "import",
            "kubernetes",
        ],
        "logic takes time and randomness as parameters, so that tests control them",
    ),
    (
        &[
            "TcpStream",
            "TcpListener",
            "UdpSocket",
            "std::fs",
            "tokio::",
            "socket2::",
        ],
        &[
            "runtime",
            "store",
            "control",
            "access_log",
            "authentication",
            "host",
            "admin",
            "ctl",
            "node",
            "link",
            "bench",
            "machine",
            "manifests",
            "import",
            "kubernetes",
        ],
        "logic does no I/O: it takes bytes and returns bytes",
    ),
    (
        &["runtime::net"],
        &["runtime", "control", "host", "bench"],
        "a worker reaches the kernel through its driver alone, so that a simulation can replace it",
    ),
    (
        &["println!", "eprint!"],
        // Only their simulations print.
        &["base", "cluster", "control"],
        "it panics when nobody reads the output: use cli::stderr or cli::output",
    ),
];

/// The tests that the data plane includes by a `path` attribute, since they need both planes.
const FAILURES: &str = "tests/incidents/mod.rs";

const COLUMNS_MAX: usize = 100;
const FOLDER_ENTRIES_MAX: usize = 24;
const TEST_FOLDERS_MAX: usize = 8;
const FILE_LINES_MAX: usize = 750;
const FUNCTION_LINES_MAX: usize = 90;

/// Files over the limit, with their current size.
const LONG_FILES: [(&str, usize); 1] = [("src/data-plane/proxy/upstreams/placement.rs", 755)];

/// Functions over the limit (`file::function`), with their current size.
const LONG_FUNCTIONS: [(&str, usize); 0] = [];

/// Maximum number of files with `impl` blocks of one type. To split a long file, extract a new type
/// instead of moving methods to another file.
const IMPL_FILES_MAX: usize = 2;

/// Types that exceed `IMPL_FILES_MAX`, with their number of files.
const SCATTERED_TYPES: [(&str, usize); 1] = [
    // The table of all connections. Each protocol adds the operations that involve several entries,
    // next to its private state. With fewer files, these would be free functions that take the
    // table.
    ("proxy::Connections", 15),
];

/// Modules with types that exceed `IMPL_FILES_MAX`.
const SCATTERED_MODULES: [&str; 2] = ["config", "sim"];

/// Maximum number of fields of a type in `SMALL_TYPE_MODULES`. A type with more has several
/// parts.
const FIELDS_MAX: usize = 15;

/// Types that exceed `FIELDS_MAX`, with their number of fields.
const LARGE_TYPES: [(&str, usize); 0] = [];

/// The modules of the control side, the workers, and their routing table.
const SMALL_TYPE_MODULES: [&str; 11] = [
    "balance",
    "proxy",
    "host",
    "access_log",
    "authentication",
    "admin",
    "cluster",
    "control",
    "document",
    "health",
    "store",
];

/// Files outside `src/foundation/runtime` that may use `unsafe`.
const UNSAFE_FILES: [&str; 2] = [
    // Calls libFuzzer.
    "tests/fixtures/fuzz.rs",
    // Installs a seccomp filter in a child, to test weir's error message.
    "tests/e2e/process.rs",
];

/// The number of tuples among the parameters of functions; it may only fall.
const TUPLE_PARAMETERS_MAX: usize = 49;

/// The number of type names that several types have, such as `Entry`; it may only fall.
const SHARED_TYPE_NAMES_MAX: usize = 23;

/// Parts of names that carry no meaning.
const BANNED_PARTS: [&str; 7] = [
    "manager", "helper", "util", "utils", "common", "misc", "data2",
];

/// Names that belong to an interface and may not be changed.
const GIVEN_NAMES: [&str; 1] = [
    // One of the five calls under `/v1/rpc`.
    "get_next_server",
];

/// Markers of unfinished work. Split, because this file is checked as well.
const MARKERS: [&str; 6] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("X", "XX"),
    concat!("HA", "CK"),
    concat!("unimple", "mented!"),
    concat!("to", "do!"),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn files_below(folder: &str, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root().join(folder)];
    while let Some(folder) = open.pop() {
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()) {
            if path.is_dir() {
                open.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn relative(path: &Path) -> String {
    let path = path.strip_prefix(root()).expect("below the package");
    path.to_string_lossy().into_owned()
}

/// Reads the sources once for all tests, because blanking them takes longer than any rule.
fn sources() -> Vec<Source> {
    static SOURCES: OnceLock<Vec<Source>> = OnceLock::new();
    SOURCES.get_or_init(read_sources).clone()
}

fn read_sources() -> Vec<Source> {
    let folders = ["src", "tests", "benches"];
    let files = folders.iter().flat_map(|folder| files_below(folder, "rs"));
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("a source is UTF-8");
        Source::new(relative(&path), text)
    };
    let sources: Vec<Source> = files.map(read).collect();
    assert!(sources.len() > 20, "source files not found");
    sources
}

/// Fails with all violations and the reason of the rule.
#[track_caller]
fn report(breaches: &[String], reason: &str) {
    let list = breaches.join("\n  ");
    assert!(breaches.is_empty(), "{reason}:\n  {list}\n");
}

/// Prints the note here, because `cargo test` runs this file last.
#[test]
fn first_stage_mentions_ignored_tests() {
    if std::env::args().any(|argument| argument.ends_with("ignored")) {
        return;
    }
    // Bypasses the test harness, which shows only the output of failing tests.
    let note = "\nNot run: tests marked \"ignored\", which need root or other programs. \
                .ci/run installs the programs and runs all tests.\n";
    std::io::stderr()
        .write_all(note.as_bytes())
        .expect("stderr");
}

#[test]
fn crates_import_only_from_lower_layers() {
    let mut sources = sources();
    sources.retain(|source| source.path.starts_with("src/"));
    let folders: BTreeMap<&str, &str> = sources
        .iter()
        .map(|source| (source.module(), source.folder()))
        .collect();
    let layers = BTreeMap::from(FOLDERS);
    let mut breaches = Vec::new();
    for source in &sources {
        let Some(layer) = layers.get(source.folder()) else {
            breaches.push(format!("{}: not in a folder of FOLDERS", source.path));
            continue;
        };
        for (at, imported) in imports(source) {
            let Some(&folder) = folders.get(&*imported) else {
                continue;
            };
            let place = source.place(at);
            let forbidden = NEVER.iter().find(|(importers, imports, _)| {
                importers.contains(&source.module()) && imports.contains(&&*imported)
            });
            if let Some((.., reason)) = forbidden {
                breaches.push(format!("{place}: {imported}: {reason}"));
            } else if folder != source.folder() && layers.get(folder) >= Some(layer) {
                breaches.push(format!("{place}: imports `{imported}` from {folder}"));
            }
        }
    }
    report(&breaches, "a crate may import only from lower layers");
}

#[test]
fn modules_import_only_from_lower_floors() {
    let mut breaches = Vec::new();
    for source in sources().iter().filter(|source| !source.is_tests()) {
        breaches.extend(FLOORS.iter().flat_map(|floors| floors.breaches(source)));
    }
    report(&breaches, "a module may import only from lower floors");
}

impl Floors {
    /// Returns the number of floors above a module.
    fn depth(&self, module: &str) -> Option<usize> {
        self.floors.iter().position(|floor| floor.contains(&module))
    }

    fn breaches(&self, source: &Source) -> Vec<String> {
        let Some(path) = source.path.strip_prefix(self.folder) else {
            return Vec::new();
        };
        if ["lib.rs", "mod.rs"].contains(&path) || self.exceptions.contains(&path) {
            return Vec::new();
        }
        let module = path.split(['/', '.']).next().unwrap_or(path);
        let Some(own) = self.depth(module) else {
            return vec![format!("{}: not in a module of FLOORS", source.path)];
        };
        let nesting = path.trim_end_matches("/mod.rs").split('/').count();
        let mut breaches = Vec::new();
        for (at, imported) in root_imports(source, self.module_path, nesting) {
            if imported != module && self.depth(&imported).is_some_and(|other| other <= own) {
                breaches.push(format!("{}: imports `{imported}`", source.place(at)));
            }
        }
        breaches
    }
}

#[test]
fn folders_have_few_entries() {
    let mut breaches = Vec::new();
    let mut open = vec![root().join("src")];
    while let Some(folder) = open.pop() {
        let entries = fs::read_dir(&folder).expect("a folder").flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        // A README helps to find one's way, so it does not count.
        paths.retain(|path| !path.ends_with("README.md"));
        if paths.len() > FOLDER_ENTRIES_MAX {
            breaches.push(format!("{}: {} entries", relative(&folder), paths.len()));
        }
        let subfolders = paths.into_iter().filter(|path| path.is_dir());
        open.extend(subfolders.filter(|path| !path.ends_with("tests")));
    }
    report(
        &breaches,
        "a folder of production code may have at most 24 entries",
    );
}

#[test]
fn tests_have_few_folders() {
    let entries = fs::read_dir(root().join("tests"))
        .expect("a folder")
        .flatten();
    let count = entries.filter(|entry| entry.path().is_dir()).count();
    assert!(count <= TEST_FOLDERS_MAX, "tests has {count} folders");
}

#[test]
fn readme_of_each_folder_lists_its_crates() {
    let mut breaches = BTreeSet::new();
    for source in sources() {
        let folder = source.folder();
        if matches!(folder, "" | "main") {
            continue;
        }
        let readme = root().join("src").join(folder).join("README.md");
        let text = fs::read_to_string(readme).unwrap_or_default();
        let module = source.module();
        if text.is_empty() || module != folder && !text.contains(&format!("[{module}]({module})")) {
            breaches.insert(format!("src/{folder}/README.md: {module}"));
        }
    }
    let breaches = Vec::from_iter(breaches);
    report(&breaches, "a README must have a line for each crate");
}

#[test]
fn readme_in_src_is_short() {
    let mut breaches = Vec::new();
    for path in files_below("src", "md") {
        let bytes = fs::metadata(&path).expect("a listed file exists").len();
        if path.ends_with("README.md") && bytes > 6000 {
            breaches.push(format!("{}: {bytes} bytes", relative(&path)));
        }
    }
    let reason = "a README has at most 6000 bytes; put a decision beside its module";
    report(&breaches, reason);
}

#[test]
fn only_some_modules_use_system_calls_clocks_and_io() {
    let mut breaches = Vec::new();
    for source in sources() {
        let module = source.module();
        let rules = WORDS
            .iter()
            .filter(|(_, allowed, _)| !allowed.contains(&module));
        for (words, _, reason) in rules.filter(|_| !module.is_empty() && source.path != SIM_COMMAND)
        {
            for (line, text) in source.body().filter(|_| !source.is_tests()) {
                if let Some(word) = words.iter().find(|word| text.contains(**word)) {
                    breaches.push(format!("{}:{}: {word}: {reason}", source.path, line + 1));
                }
            }
        }
    }
    report(&breaches, "only some modules may do I/O or use the clock");
}

#[test]
fn every_file_begins_with_a_doc_comment() {
    let sources = sources();
    let headless = sources.iter().filter(|source| {
        let mut lines = source.text.lines();
        let first = lines.find(|line| !line.starts_with("#![") && !line.is_empty());
        !first.is_some_and(|line| line.starts_with("//! "))
    });
    let paths: Vec<String> = headless.map(|source| source.path.clone()).collect();
    report(&paths, "every file must begin with a `//!` comment");
}

#[test]
fn lines_are_short_and_ascii() {
    let mut breaches = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            let place = format!("{}:{}", source.path, index + 1);
            if !line.is_ascii() {
                breaches.push(format!("{place}: not ASCII (write \\u{{...}} in strings)"));
            } else if line.len() > COLUMNS_MAX {
                breaches.push(format!("{place}: {} columns", line.len()));
            }
        }
    }
    report(&breaches, "lines must be ASCII and at most 100 columns");
}

#[test]
fn files_stay_small() {
    let sources = sources();
    let sizes = sources
        .iter()
        .map(|source| (source.path.clone(), source.body().count()));
    let breaches = ratchet(sizes, &LONG_FILES, FILE_LINES_MAX);
    report(&breaches, "files must have at most 750 code lines");
}

#[test]
fn functions_stay_small() {
    let sources = sources();
    let sizes = sources.iter().flat_map(functions);
    let breaches = ratchet(sizes, &LONG_FUNCTIONS, FUNCTION_LINES_MAX);
    report(&breaches, "functions must have at most 90 code lines");
}

#[test]
fn types_stay_together() {
    let mut files = BTreeMap::<String, BTreeSet<String>>::new();
    for source in sources().iter().filter(|source| !source.is_tests()) {
        let module = source.module();
        let is_checked = !module.is_empty() && !SCATTERED_MODULES.contains(&module);
        for (_, line) in source.body().filter(|_| is_checked) {
            if let Some(name) = implemented(line) {
                let files = files.entry(format!("{module}::{name}")).or_default();
                files.insert(source.path.clone());
            }
        }
    }
    let numbers = files.into_iter().map(|(name, files)| (name, files.len()));
    let breaches = ratchet(numbers, &SCATTERED_TYPES, IMPL_FILES_MAX);
    report(
        &breaches,
        "at most two files may hold `impl` blocks of a type",
    );
}

#[test]
fn types_have_few_fields() {
    let mut fields = BTreeMap::<String, usize>::new();
    for source in sources()
        .iter()
        .filter(|it| SMALL_TYPE_MODULES.contains(&it.module()) && !it.is_tests())
    {
        let mut open = None;
        for (_, line) in source.body() {
            if !line.starts_with(' ') {
                open =
                    declared_type(line).filter(|_| has_word(line, "struct") && line.ends_with('{'));
            } else if let Some(name) = open.as_ref().filter(|_| line.contains(": ")) {
                *fields
                    .entry(format!("{}::{name}", source.path))
                    .or_default() += 1;
            }
        }
    }
    assert!(fields.len() > 100, "types not found");
    let breaches = ratchet(fields.into_iter(), &LARGE_TYPES, FIELDS_MAX);
    report(&breaches, "a type may have at most 15 fields");
}

/// Returns entries that exceed `max` without an allowance, and allowances that are out of date.
fn ratchet(
    sizes: impl Iterator<Item = (String, usize)>,
    allowed: &[(&str, usize)],
    max: usize,
) -> Vec<String> {
    let sizes: BTreeMap<String, usize> = sizes.collect();
    let mut breaches = Vec::new();
    for (name, &size) in &sizes {
        let was = allowed.iter().find(|(allowed, _)| allowed == name);
        match was.map(|(_, was)| *was) {
            None if size > max => breaches.push(format!("{name}: {size} > {max}")),
            Some(was) if size > was => breaches.push(format!("{name}: grew from {was} to {size}")),
            Some(was) if size < was => {
                breaches.push(format!("{name}: now {size}; lower its entry from {was}"));
            }
            _ => {}
        }
    }
    let gone = allowed
        .iter()
        .filter(|(name, _)| !sizes.contains_key(*name));
    breaches.extend(gone.map(|(name, _)| format!("{name}: no longer exists; remove its entry")));
    breaches
}

#[test]
fn unsafe_is_used_only_in_the_runtime() {
    let mut breaches = Vec::new();
    for source in sources() {
        if source.module() == "runtime" || UNSAFE_FILES.contains(&&*source.path) {
            continue;
        }
        for (index, line) in source.code.lines().enumerate() {
            if has_word(line, "unsafe") || has_word(line, "unsafe_code") {
                breaches.push(format!("{}:{}", source.path, index + 1));
            }
        }
    }
    report(
        &breaches,
        "`unsafe` is allowed only in src/foundation/runtime, with a SAFETY comment for each block",
    );
}

#[test]
fn sources_have_no_markers_of_unfinished_work() {
    let mut breaches = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            if let Some(marker) = MARKERS.iter().find(|marker| has_word(line, marker)) {
                breaches.push(format!("{}:{}: {marker}", source.path, index + 1));
            }
        }
    }
    report(
        &breaches,
        "the source must not contain markers of unfinished work",
    );
}

#[test]
fn names_are_specific() {
    let mut breaches = Vec::new();
    for source in sources() {
        let path = source.path.trim_end_matches(".rs");
        let mut names: Vec<String> = path.split('/').map(str::to_owned).collect();
        names.extend(declared(&source.code));
        for name in names {
            let parts = parts(&name);
            let empty = parts.iter().find(|part| BANNED_PARTS.contains(&&***part));
            if let Some(part) = empty {
                breaches.push(format!("{}: `{name}`: `{part}` is too vague", source.path));
            }
            if name.starts_with("get_") && !GIVEN_NAMES.contains(&&*name) {
                breaches.push(format!("{}: `{name}`: drop the `get_` prefix", source.path));
            }
        }
    }
    report(&breaches, "names must be specific");
}

#[test]
fn types_that_modules_share_have_different_names() {
    let sources = sources();
    let shared: BTreeSet<(String, String)> = sources.iter().flat_map(foreign_types).collect();
    let mut files = BTreeMap::<String, Vec<&str>>::new();
    // The types of `state` show those of other modules, and are written `state::Backend`.
    for source in sources.iter().filter(|it| it.module() != "state") {
        for name in source.code.lines().filter_map(public_type) {
            if shared.contains(&(source.module().to_owned(), name.clone())) {
                files.entry(name).or_default().push(&source.path);
            }
        }
    }
    let twice = files.iter().filter(|(_, files)| files.len() > 1);
    let breaches: Vec<String> = twice
        .map(|(name, files)| format!("`{name}`: {}", files.join(", ")))
        .collect();
    report(
        &breaches,
        "a type that other modules use needs a name of its own",
    );
}

#[test]
fn a_type_name_seldom_stands_for_several_types() {
    let mut files = BTreeMap::<String, BTreeSet<&str>>::new();
    let sources = sources();
    let is_product = |it: &&Source| it.path.starts_with("src/") && it.module() != "state";
    let declarations = sources.iter().filter(is_product);
    for source in declarations.filter(|it| !it.is_tests()) {
        let names = source.body().filter_map(|(_, line)| declared_type(line));
        for name in names.filter(|name| !name.is_empty()) {
            files.entry(name).or_default().insert(&source.path);
        }
    }
    files.retain(|_, files| files.len() > 1);
    assert!(
        files.len() <= SHARED_TYPE_NAMES_MAX,
        "{} type names stand for several types, at most {SHARED_TYPE_NAMES_MAX} may; say what the \
         new one holds: {files:#?}",
        files.len()
    );
}

#[test]
fn parameters_are_written_one_by_one() {
    let mut found = Vec::new();
    for source in sources().iter().filter(|it| !it.is_tests()) {
        let lines = source.body().filter(|(_, line)| has_tuple_parameter(line));
        found.extend(lines.map(|(at, _)| format!("{}:{}", source.path, at + 1)));
    }
    assert!(
        found.len() <= TUPLE_PARAMETERS_MAX,
        "{} parameters are tuples, at most {TUPLE_PARAMETERS_MAX} may be; write several, or a type \
         with a name: {found:#?}",
        found.len()
    );
}

#[test]
fn every_file_is_compiled() {
    let sources = sources();
    let by_path = |path: &str| sources.iter().find(|source| source.path == path);
    let roots = sources.iter().filter(|source| is_root(&source.path));
    let mut open: Vec<String> = roots.map(|source| source.path.clone()).collect();
    let mut reached = BTreeSet::new();
    while let Some(path) = open.pop() {
        let Some(source) = by_path(&path) else {
            continue;
        };
        let folder = folder_of_children(&path);
        for name in source.code.lines().filter_map(module_line) {
            open.push(format!("{folder}{name}.rs"));
            open.push(format!("{folder}{name}/mod.rs"));
        }
        if source.text.contains(&format!("../{FAILURES}\"]\nmod ")) {
            open.push(FAILURES.to_owned());
        }
        assert!(reached.insert(path), "a file belongs to two modules");
    }
    let lost = sources
        .iter()
        .filter(|source| !reached.contains(&source.path));
    let lost: Vec<String> = lost.map(|source| source.path.clone()).collect();
    report(&lost, "files without a `mod` declaration are not compiled");
}

/// Whether cargo compiles a file as a crate root.
fn is_root(path: &str) -> bool {
    if path == "src/main.rs" || path.ends_with("/lib.rs") {
        return true;
    }
    let inside = path
        .strip_prefix("tests/")
        .or(path.strip_prefix("benches/"));
    inside.is_some_and(|inside| inside.ends_with("/main.rs") || inside.starts_with("micro/"))
}

fn folder_of_children(path: &str) -> String {
    let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
    if is_root(path) || path.ends_with("/mod.rs") {
        format!("{folder}/")
    } else {
        format!("{}/", path.trim_end_matches(".rs"))
    }
}

#[test]
fn every_sample_configuration_loads() {
    let mut samples = ["benches", "config", "tuning"]
        .map(|folder| files_below(folder, "toml"))
        .concat();
    samples.retain(|path| !path.ends_with("Cargo.toml"));
    assert!(!samples.is_empty(), "no sample configuration found");
    let mut breaches = Vec::new();
    for path in samples {
        let text = fs::read_to_string(&path).expect("a sample is UTF-8");
        // The variable that compose.yaml sets.
        let text = text.replace("${ADDRESS}", "10.89.46.11");
        if relative(&path).starts_with("benches/scenarios/") {
            // Scenarios are not configurations and have their own parser.
            let errors = match weir_sim::scenario::KeyScenario::load(&text, &relative(&path)) {
                Ok(None) => weir_sim::scenario::load(&text, &relative(&path)).err(),
                loaded => loaded.err(),
            };
            breaches.extend(errors.map(|errors| errors.to_string()));
            continue;
        }
        match weir_config::load(&text, &relative(&path)) {
            Err(errors) => breaches.push(errors.to_string()),
            Ok(config) => breaches.extend(config.warnings.iter().map(ToString::to_string)),
        }
    }
    report(&breaches, "samples must load without any warning");
}
