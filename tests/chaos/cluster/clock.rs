//! An adjustable wall clock for each process: `clock.c`, loaded with LD_PRELOAD.
//!
//! Setting the system clock would affect everything else on the machine, time namespaces do not
//! cover the wall clock, and Debian's faketime also replaces thread functions. weir, like `std`,
//! reads the wall clock through the C library, so that is where it is shifted. The monotonic clock
//! is unchanged: it does not jump.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The compiled library.
pub struct Clocks(PathBuf);

/// The wall clock of one process.
pub struct Clock {
    library: PathBuf,
    path: PathBuf,
    file: File,
}

impl Clocks {
    /// Compiles the library in a folder.
    pub fn build(folder: &Path) -> Clocks {
        let library = folder.join("clock.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/chaos/cluster/clock.c");
        let mut compiler = Command::new("gcc");
        compiler.args(["-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o"]);
        compiler.arg(&library).arg(source);
        let built = compiler.status().expect("gcc is installed");
        assert!(built.success(), "{compiler:?}");
        Clocks(library)
    }

    /// Creates a clock without an offset.
    pub fn clock(&self, path: PathBuf) -> Clock {
        let file = File::options();
        let file = { file }
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path);
        let clock = Clock {
            library: self.0.clone(),
            path,
            file: file.unwrap(),
        };
        clock.set(0);
        clock
    }
}

impl Clock {
    /// Makes a command use this clock.
    pub fn of(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
        command.env("WEIR_CLOCK", &self.path);
    }

    /// Reports whether a process loads libraries, and so this one.
    pub fn can_reach(pid: u32) -> bool {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
        maps.contains(".so")
    }

    /// Sets the offset from the system clock, in seconds ahead.
    pub fn set(&self, seconds: i64) {
        let nanos = seconds * 1_000_000_000;
        self.file.write_all_at(&nanos.to_ne_bytes(), 0).unwrap();
    }
}
