//! Writes the output of a command to standard output.

use std::io::{self, Write};

use super::stderr;

/// Writes `text` and flushes. A closed pipe is not an error, as the reader may have stopped early
/// (`weir ... | head`).
///
/// # Errors
/// When writing fails for any other reason, such as a full disk.
pub fn show(text: &str) -> io::Result<()> {
    forgiven(io::stdout().lock(), text)
}

/// Writes `text` and reports whether that succeeded; errors are printed to stderr.
pub fn print(text: &str) -> bool {
    let written = show(text);
    if let Err(error) = &written {
        stderr::print_line(format_args!("weir: cannot write: {error}"));
    }
    written.is_ok()
}

fn forgiven(mut to: impl Write, text: &str) -> io::Result<()> {
    match to.write_all(text.as_bytes()).and_then(|()| to.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Failing(io::ErrorKind);

    impl Write for Failing {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(self.0.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn closed_pipe_is_ignored_and_a_full_disk_is_an_error() {
        assert!(forgiven(Failing(io::ErrorKind::BrokenPipe), "text").is_ok());
        let full = forgiven(Failing(io::ErrorKind::StorageFull), "text").unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        let mut to = Vec::new();
        forgiven(&mut to, "text").unwrap();
        assert_eq!(to, b"text");
    }
}
