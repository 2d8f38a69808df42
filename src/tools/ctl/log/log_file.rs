//! A log file that is read while its node writes it, and that may be rotated.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Number of bytes at the end of a file that are read to show its last lines.
const TAIL_BYTES: u64 = 1 << 20;

/// A log file, and how far it was read.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    position: u64,
    /// The beginning of a line that is not complete yet.
    partial: Vec<u8>,
}

impl LogFile {
    pub(super) fn open(path: &Path) -> io::Result<LogFile> {
        Ok(LogFile {
            path: path.to_owned(),
            file: File::open(path)?,
            position: 0,
            partial: Vec::new(),
        })
    }

    /// Skips all but the last lines.
    pub(super) fn skip_to_end(&mut self) -> io::Result<()> {
        let from = self.file.metadata()?.len().saturating_sub(TAIL_BYTES);
        if from > 0 {
            // The byte before shows whether a line begins there.
            self.position = self.file.seek(SeekFrom::Start(from - 1))?;
            let mut rest = Vec::new();
            let mut reader = BufReader::with_capacity(1, &self.file);
            self.position += reader.read_until(b'\n', &mut rest)? as u64;
        }
        Ok(())
    }

    /// Passes all lines that are complete to `each`.
    pub(super) fn read(&mut self, each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(1 << 16, &self.file);
        loop {
            let count = reader.read_until(b'\n', &mut self.partial)?;
            self.position += count as u64;
            if !self.partial.ends_with(b"\n") {
                return Ok(());
            }
            each(&self.partial)?;
            self.partial.clear();
        }
    }

    /// Passes to `each` all lines that were not read yet, including those in a new file.
    pub(super) fn read_new(
        &mut self,
        each: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_replaced = self.is_replaced()?;
        self.read(each)?;
        if is_replaced {
            *self = LogFile::open(&self.path)?;
            self.read(each)?;
        }
        Ok(())
    }

    /// Reports whether the node writes to another file now. An empty file does not count, because a
    /// rotation creates the new file before the node opens it.
    fn is_replaced(&self) -> io::Result<bool> {
        let own = self.file.metadata()?;
        Ok(match fs::metadata(&self.path) {
            Ok(found) if (found.dev(), found.ino()) != (own.dev(), own.ino()) => found.len() > 0,
            // The rotation has copied the file and made it empty.
            Ok(found) => found.len() < self.position,
            Err(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Returns the new lines.
    fn new_lines(log: &mut LogFile) -> String {
        let mut lines = Vec::new();
        let mut each = |line: &[u8]| {
            lines.extend_from_slice(line);
            Ok(())
        };
        log.read_new(&mut each).unwrap();
        String::from_utf8(lines).unwrap().replace('\n', " ")
    }

    #[test]
    fn no_line_is_lost_or_repeated_when_the_file_is_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let (path, old) = (folder.path().join("log"), folder.path().join("log.1"));
        let mut writer = File::create(&path).unwrap();
        writer.write_all(b"a\nb\nhal").unwrap();
        let mut log = LogFile::open(&path).unwrap();
        assert_eq!(new_lines(&mut log), "a b ");
        fs::rename(&path, old).unwrap();
        writer.write_all(b"f\nc\n").unwrap();
        assert_eq!(new_lines(&mut log), "half c ");
        // The new file exists, but the node still writes the old one.
        let mut next = File::create(&path).unwrap();
        writer.write_all(b"d\n").unwrap();
        assert_eq!(new_lines(&mut log), "d ");
        writer.write_all(b"e\n").unwrap();
        next.write_all(b"f\n").unwrap();
        assert_eq!(new_lines(&mut log), "e f ");
        assert_eq!(new_lines(&mut log), "");
        next.write_all(b"long\n").unwrap();
        assert_eq!(new_lines(&mut log), "long ");
        // This rotation copies the file and then truncates it.
        File::create(&path).unwrap().write_all(b"g\n").unwrap();
        assert_eq!(new_lines(&mut log), "g ");
    }
}
