//! Generates completion scripts and manual pages from the command line definition.

use std::fs;
use std::io;
use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;
use weir_cli::{Cli, Man};

use super::{CtlExit, failed, printed};

/// Returns the script that completes `weir` in a shell.
pub(super) fn completion(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "weir", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Runs `weir man`: prints the page of weir, or writes the pages of all its commands to files.
#[must_use]
pub fn man(man: &Man) -> CtlExit {
    let made = match &man.directory {
        None => page().map(|page| printed(&String::from_utf8_lossy(&page))),
        Some(directory) => pages(directory).map(|()| CtlExit::Done),
    };
    made.unwrap_or_else(|error| failed(&error))
}

fn page() -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    clap_mangen::Man::new(Cli::command()).render(&mut page)?;
    Ok(page)
}

fn pages(directory: &Path) -> io::Result<()> {
    write_pages(directory).map_err(|error| {
        let text = format!("{}: {error}", directory.display());
        io::Error::new(error.kind(), text)
    })
}

fn write_pages(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::write(directory.join("weir.toml.5"), weir_config::manual())?;
    clap_mangen::generate_to(Cli::command(), directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_scripts_contain_commands_and_options() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = completion(shell);
            for word in ["backend", "drain", "if-epoch", "completion"] {
                assert!(script.contains(word), "{shell}: {word}");
            }
        }
    }

    #[test]
    fn each_command_has_a_manual_page() {
        let folder = tempfile::tempdir().unwrap();
        pages(folder.path()).unwrap();
        for page in [
            "weir.1",
            "weir-ctl.1",
            "weir-ctl-backend.1",
            "weir-ctl-backend-drain.1",
            "weir.toml.5",
        ] {
            let text = fs::read_to_string(folder.path().join(page)).unwrap();
            assert!(text.contains(".SH NAME"), "{page}");
        }
        let page = String::from_utf8(page().unwrap()).unwrap();
        assert!(
            page.contains("weir\\-ctl") && page.contains("Exit codes"),
            "{page}"
        );
    }
}
