//! Standard error, used for command messages and a node's log. Unlike `eprintln!`, which panics,
//! this module lets weir continue whatever happens to the stream.
//!
//! A command waits until its messages are written. A node must not wait for the reader of its log,
//! because the reader of a pipe may hang. A separate thread therefore writes a node's lines, and
//! lines that do not fit in its queue are dropped. A file needs no thread: it accepts a line
//! immediately, or not at all if the disk is full.

use std::fmt::Display;
use std::io::{self, Write};
use std::panic;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::fs::{FileType, fstat};

/// Maximum number of bytes that wait for the thread.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a message in the log, which may have a string from outside.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Time for the last lines when the process ends.
const LAST_LINES_WITHIN: Duration = Duration::from_secs(1);

struct Queue {
    /// True if a thread writes the lines.
    has_thread: bool,
    /// Lines for the thread.
    waiting: Vec<u8>,
    /// True while the thread writes the lines that it has taken.
    is_writing: bool,
    /// Number of lines lost since the last one that was written.
    lost: u64,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    has_thread: false,
    waiting: Vec::new(),
    is_writing: false,
    lost: 0,
});

/// Notified when lines wait, and when they are written.
static CHANGED: Condvar = Condvar::new();

/// Prints a message and the end of its line.
pub fn print_line(message: impl Display) {
    print(format_args!("{message}\n"));
}

/// Prints a string.
pub fn print(text: impl Display) {
    put(text.to_string().as_bytes());
}

/// Takes the messages of the log. Never fails.
pub struct LogLines;

impl Write for LogLines {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        put(&indented(message));
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a message whose lines after the first one are indented, so that a string from outside
/// does not look like another message. A long message is cut.
fn indented(message: &[u8]) -> Vec<u8> {
    let line = message.strip_suffix(b"\n").unwrap_or(message);
    let kept = &line[..line.len().min(MESSAGE_BYTES_MAX)];
    let lines: Vec<&[u8]> = kept.split(|byte| matches!(byte, b'\n' | b'\r')).collect();
    let mut message = lines.join(&b"\n    "[..]);
    message.push(b'\n');
    message
}

/// From now on, no other thread waits for standard error.
pub fn never_wait() {
    let is_file =
        fstat(io::stderr()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file());
    if is_file || QUEUE.lock().has_thread {
        return;
    }
    let thread = thread::Builder::new().name("weir-stderr".to_owned());
    if thread.spawn(write_waiting).is_ok() {
        QUEUE.lock().has_thread = true;
        // The default hook would wait, and so would the clients of a worker that panics.
        panic::set_hook(Box::new(|panic| {
            let thread = thread::current();
            let name = thread.name().unwrap_or("unnamed");
            print_line(format_args!("thread '{name}' {panic}"));
        }));
    }
}

/// Waits for a moment until everything is written. To be called before the process ends.
pub fn finish() {
    CHANGED.wait_while_for(
        &mut QUEUE.lock(),
        |queue| queue.is_writing || !queue.waiting.is_empty(),
        LAST_LINES_WITHIN,
    );
}

fn put(lines: &[u8]) {
    let mut queue = QUEUE.lock();
    if !queue.has_thread {
        write_lines(&mut io::stderr(), lines, &mut queue.lost);
    } else if queue.waiting.len() + lines.len() > WAITING_BYTES_MAX {
        queue.lost += 1;
    } else {
        queue.waiting.extend_from_slice(lines);
        CHANGED.notify_all();
    }
}

/// The thread of [`never_wait`].
fn write_waiting() {
    let mut lost = 0;
    let mut queue = QUEUE.lock();
    loop {
        queue.is_writing = false;
        CHANGED.notify_all();
        CHANGED.wait_while(&mut queue, |queue| queue.waiting.is_empty());
        queue.is_writing = true;
        let lines = std::mem::take(&mut queue.waiting);
        // These were lost after the lines that waited.
        let lost_since = std::mem::take(&mut queue.lost);
        drop(queue);
        write_lines(&mut io::stderr(), &lines, &mut lost);
        lost += lost_since;
        queue = QUEUE.lock();
    }
}

/// Writes each of these lines that `out` takes. If `lost` lines before them were not written, says
/// so first, on a new line, because the last of them may have been written in part.
fn write_lines(out: &mut impl Write, lines: &[u8], lost: &mut u64) {
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        let note = match *lost {
            0 => String::new(),
            lost => format!("\nweir: {lost} lines are missing here, which could not be written\n"),
        };
        match out.write_all(&[note.as_bytes(), line].concat()) {
            Ok(()) => *lost = 0,
            Err(_) => *lost += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk with room for this many bytes.
    struct Disk {
        room: usize,
        written: Vec<u8>,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.room);
            self.room -= taken;
            self.written.extend_from_slice(&bytes[..taken]);
            match taken {
                0 => Err(io::ErrorKind::StorageFull.into()),
                taken => Ok(taken),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn line_of_a_text_from_outside_does_not_look_like_a_message() {
        let message = b"WARN refused: no\n2026 ERROR forged\n";
        assert_eq!(
            indented(message),
            b"WARN refused: no\n    2026 ERROR forged\n"
        );
        assert_eq!(indented(b"short\n"), b"short\n");
        assert_eq!(indented(&[b'x'; 1 << 20]).len(), MESSAGE_BYTES_MAX + 1);
    }

    #[test]
    fn lines_that_a_full_disk_does_not_take_are_counted_once_there_is_room() {
        let (written, mut lost) = (Vec::new(), 0);
        let mut disk = Disk { room: 8, written };
        write_lines(&mut disk, b"first\nsecond\nthird\n", &mut lost);
        assert_eq!(lost, 2);
        disk.room = 1000;
        write_lines(&mut disk, b"fourth\nfifth\n", &mut lost);
        let written = String::from_utf8(disk.written).unwrap();
        let note = "weir: 2 lines are missing here, which could not be written";
        assert_eq!(written, format!("first\nse\n{note}\nfourth\nfifth\n"));
        assert_eq!(lost, 0);
    }
}
