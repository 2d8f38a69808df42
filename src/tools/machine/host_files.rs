//! The files by which the kernel describes a machine and its settings.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use weir_runtime::cpu::cpus::parse_list;

/// The files in /proc and /sys, below a root directory that tests replace.
pub(super) struct HostFiles {
    root: PathBuf,
}

impl HostFiles {
    pub(super) fn below(root: &Path) -> HostFiles {
        let root = root.to_owned();
        HostFiles { root }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.root.join(file.trim_start_matches('/'))
    }

    /// Returns the text of a file; `None` if it cannot be read.
    pub(super) fn read(&self, file: &str) -> Option<String> {
        let text = fs::read_to_string(self.path(file)).ok()?;
        Some(text.trim().to_owned())
    }

    pub(super) fn number(&self, file: &str) -> Option<i64> {
        self.read(file)?.parse().ok()
    }

    /// Returns the files and directories whose names begin with `prefix`.
    pub(super) fn list(&self, directory: &str, prefix: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).into_iter().flatten();
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter(|name| name.starts_with(prefix))
            .collect();
        names.sort();
        names
            .iter()
            .map(|name| format!("{directory}/{name}"))
            .collect()
    }

    /// Returns a kernel setting, its words separated by one blank.
    pub(super) fn sysctl(&self, key: &str) -> Option<String> {
        let text = self.read(&sysctl_file(key))?;
        Some(text.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    pub(super) fn sysctl_number(&self, key: &str) -> Option<i64> {
        self.number(&sysctl_file(key))
    }

    pub(super) fn set_sysctl(&self, key: &str, value: &str) -> io::Result<()> {
        fs::write(self.path(&sysctl_file(key)), value)
    }

    /// Returns the number of CPUs that are online.
    pub(super) fn cpus(&self) -> usize {
        let online = self.read("/sys/devices/system/cpu/online");
        parse_list(&online.unwrap_or_default()).len()
    }
}

fn sysctl_file(key: &str) -> String {
    format!("/proc/sys/{}", key.replace('.', "/"))
}
