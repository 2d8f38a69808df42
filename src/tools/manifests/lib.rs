//! `weir import` for Kubernetes manifests. It writes no configuration, because weir serves
//! Ingresses as they are; it reports what would change.

use std::fs;
use std::path::{Path, PathBuf};

use weir_cli::{Exit, ImportArgs, stderr};

/// Reports whether the arguments are manifests: YAML or JSON files, directories with them, or `-`.
#[must_use]
pub fn are_meant(args: &ImportArgs) -> bool {
    let mut paths = args.files.iter();
    paths.any(|path| is_stdin(path) || !files_at(path).is_empty())
}

/// Runs `weir import` for manifests.
#[must_use]
pub fn run(args: &ImportArgs) -> Exit {
    match report(args) {
        Ok(true) => Exit::Ok,
        Ok(false) => Exit::Config,
        Err(error) => {
            stderr::print_line(format_args!("{}", printable(&error)));
            Exit::Usage
        }
    }
}

#[cfg(not(feature = "kubernetes"))]
fn report(_: &ImportArgs) -> Result<bool, String> {
    Err(format!(
        "cannot read manifests: {}",
        weir_cli::WITHOUT_KUBERNETES
    ))
}

/// Prints the report; returns whether nothing would change.
#[cfg(feature = "kubernetes")]
fn report(args: &ImportArgs) -> Result<bool, String> {
    use std::io;

    use weir_cli::output;
    use weir_kubernetes::Manifests;

    if args.output.is_some() || args.log.is_some() || args.compare.is_some() {
        return Err("manifests take no options: weir serves them as they are".to_owned());
    }
    let mut manifests = Manifests::default();
    for path in &args.files {
        let files = if path.is_dir() {
            files_at(path)
        } else {
            vec![path.clone()]
        };
        for file in files {
            let text = if is_stdin(&file) {
                io::read_to_string(io::stdin())
            } else {
                fs::read_to_string(&file)
            };
            text.map_err(|error| error.to_string())
                .and_then(|text| manifests.read(&text))
                .map_err(|error| format!("{}: {error}", file.display()))?;
        }
    }
    let preview = manifests.preview()?;
    output::show(&printable(&preview.to_string()))
        .map_err(|error| format!("cannot write: {error}"))?;
    Ok(preview.changes_nothing())
}

fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// Returns the path if it is a manifest, or the manifests in a directory that has no files of
/// HAProxy.
fn files_at(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![path.to_owned()],
    };
    if files.iter().any(|file| has_extension(file, &["cfg"])) {
        return Vec::new();
    }
    files.retain(|file| has_extension(file, &["json", "yaml", "yml"]));
    files.sort();
    files
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    extension.is_some_and(|extension| extensions.contains(&extension))
}

/// Replaces the characters by which an annotation could control the terminal.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}
