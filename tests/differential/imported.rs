//! The output of `weir import`, prepared for a run.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::port::Port;
use crate::process::{Running, binary};
use crate::{Stage, nginx};

/// The status that placeholders get here, to tell them from rules of the original.
pub const PLACEHOLDER_STATUS: u16 = 599;

pub struct ImportResult {
    path: PathBuf,
    config: String,
    /// The report without the list "Not needed".
    warnings: String,
}

impl ImportResult {
    /// Imports `file` into the directory `weir` beside it.
    pub fn of(file: &Path, context: &str) -> ImportResult {
        let path = file.with_file_name("weir").join("weir.toml");
        let mut command = weir();
        command
            .args(["import", "--all"])
            .arg(file)
            .arg("-o")
            .arg(&path);
        let output = command.output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        let Some(end) = report.find("\nNot needed (") else {
            panic!("{context}\n{}", String::from_utf8_lossy(&output.stderr));
        };
        ImportResult {
            config: fs::read_to_string(&path).unwrap(),
            warnings: report[..end].to_owned(),
            path,
        }
    }

    /// Returns true if a note on something missing or different contains `text`.
    pub fn reports(&self, text: &str) -> bool {
        self.warnings.contains(text)
    }

    /// Adds a line to every group.
    pub fn set_in_groups(&mut self, line: &str) {
        self.config = self
            .config
            .replace("[[group]]\n", &format!("[[group]]\n{line}\n"));
    }

    /// Starts the nginx behind weir, if the import has written one, on ports that are free.
    pub fn start_nginx(
        &mut self,
        stage: &Stage<'_>,
        context: &str,
    ) -> Option<(Running, Vec<Port>)> {
        let file = self.path.with_file_name("weir-nginx.conf");
        let written = fs::read_to_string(&file).ok()?;
        let mut text = written.clone();
        let mut ports = Vec::new();
        for line in written.lines() {
            if let Some(address) = line.trim().strip_prefix("listen ") {
                let old = address.trim_end_matches(';');
                let port = Port::fresh();
                text = text.replace(old, &port.address().to_string());
                self.config = self.config.replace(old, &port.address().to_string());
                ports.push(port);
            }
        }
        fs::write(&file, &text).unwrap();
        let running = Running::start(
            nginx::command(&file),
            ports.last()?.address(),
            stage.directory,
            &format!("{context}\n{text}"),
        );
        Some((running, ports))
    }

    /// Returns the command that runs weir without the placeholders for the `deleted` lines.
    pub fn command(&self, deleted: &[usize]) -> Command {
        let mut sections = vec!["workers = 1".to_owned()];
        for section in self.config.split("\n\n") {
            if !section.contains("\nname = \"placeholder-") {
                sections.push(section.to_owned());
                continue;
            }
            // The section begins with "# FILE:LINE: ".
            let line = section.split(':').nth(1).unwrap().parse().unwrap();
            if !deleted.contains(&line) {
                let (before, after) = section.split_once("return = { status = ").unwrap();
                let rest = &after[3..];
                sections.push(format!(
                    "{before}return = {{ status = {PLACEHOLDER_STATUS}{rest}"
                ));
            }
        }
        fs::write(&self.path, sections.join("\n\n")).unwrap();
        let mut command = weir();
        command.env("RUNTIME_DIRECTORY", self.path.with_file_name("run"));
        command.arg("run").arg("-c").arg(&self.path);
        command
    }
}

impl fmt::Display for ImportResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.config, self.warnings)
    }
}

fn weir() -> Command {
    binary("WEIR_BINARY", env!("CARGO_BIN_EXE_weir"))
}
