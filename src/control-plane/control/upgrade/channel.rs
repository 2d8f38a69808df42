//! Messages and file descriptors over a unix socket.
//!
//! A message is its length (four bytes, big-endian) and its JSON. Descriptors are sent together
//! with the length. A single read never returns the descriptors of two messages, so each message
//! arrives with its own.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::protocol::UpgradeMessage;

/// Maximum number of descriptors in one message; the kernel allows 253.
pub(super) const DESCRIPTORS_MAX: usize = 128;

/// Maximum size of a message: 2 KiB for the health state of each backend of a full table.
const WORD_BYTES_MAX: usize = 256 << 20;

/// Time limit for sending a rejection. If it fails, the other process notices that the channel
/// closes.
const REJECT_WITHIN: Duration = Duration::from_millis(100);

/// One end of the channel between two processes.
#[derive(Debug)]
pub struct UpgradeChannel(UnixStream);

impl UpgradeChannel {
    pub(super) fn new(stream: UnixStream) -> UpgradeChannel {
        UpgradeChannel(stream)
    }

    /// Returns another handle to the same end.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn try_clone(&self) -> io::Result<UpgradeChannel> {
        self.0.try_clone().map(UpgradeChannel)
    }

    /// Sets the time limit for each message from now on; `None` means no limit.
    pub(super) fn wait_at_most(&self, timeout: Option<Duration>) -> io::Result<()> {
        // To the kernel, a timeout of zero means no limit.
        let timeout = timeout.map(|timeout| timeout.max(Duration::from_millis(1)));
        self.0.set_read_timeout(timeout)?;
        self.0.set_write_timeout(timeout)
    }

    /// Notifies the other process that the old one continues, and closes the channel.
    pub(crate) fn reject(&self, why: &str) {
        let word = UpgradeMessage::Keep { why: why.into() };
        if self.wait_at_most(Some(REJECT_WITHIN)).is_ok() {
            let _ = self.send(&word, &[]);
        }
        self.close();
    }

    /// Closes the channel for both processes, whatever still uses it.
    pub(super) fn close(&self) {
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }

    /// Sends a message with descriptors.
    pub(super) fn send(&self, word: &UpgradeMessage, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        debug_assert!(fds.len() <= DESCRIPTORS_MAX, "split by the caller");
        let text = serde_json::to_vec(word)?;
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut with = SendAncillaryBuffer::new(&mut room);
        if !fds.is_empty() && !with.push(SendAncillaryMessage::ScmRights(fds)) {
            return Err(io::Error::other("too many descriptors"));
        }
        let head = length.to_be_bytes();
        let parts = [IoSlice::new(&head)];
        let sent = retry_on_intr(|| sendmsg(&self.0, &parts, &mut with, SendFlags::NOSIGNAL))?;
        (&self.0).write_all(&head[sent..])?;
        (&self.0).write_all(&text)
    }

    /// Receives the next message with its descriptors, or `None` if the channel was closed.
    pub(super) fn receive(&self) -> io::Result<Option<(UpgradeMessage, Vec<OwnedFd>)>> {
        let mut fds = Vec::new();
        let mut head = [0; 4];
        let first = self.receive_head(&mut head, &mut fds)?;
        if first == 0 {
            return Ok(None);
        }
        (&self.0).read_exact(&mut head[first..])?;
        let length = u32::from_be_bytes(head) as usize;
        if length > WORD_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a message of {length} bytes is too long"
            )));
        }
        let mut text = vec![0; length];
        (&self.0).read_exact(&mut text)?;
        let word = serde_json::from_slice(&text)?;
        Ok(Some((word, fds)))
    }

    fn receive_head(&self, head: &mut [u8], fds: &mut Vec<OwnedFd>) -> io::Result<usize> {
        let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut with = RecvAncillaryBuffer::new(&mut room);
        let mut into = [IoSliceMut::new(head)];
        // Retry if interrupted: with a time limit, the kernel does not restart the call itself, and
        // completions of an io_uring interrupt it.
        let received =
            retry_on_intr(|| recvmsg(&self.0, &mut into, &mut with, RecvFlags::CMSG_CLOEXEC))?;
        for message in with.drain() {
            if let RecvAncillaryMessage::ScmRights(more) = message {
                fds.extend(more);
            }
        }
        Ok(received.bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::super::protocol::SocketId;
    use super::*;

    #[test]
    fn messages_and_descriptors_arrive_in_order() {
        let (left, right) = UnixStream::pair().unwrap();
        let (left, right) = (UpgradeChannel::new(left), UpgradeChannel::new(right));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "mine").unwrap();
        let open = File::open(file.path()).unwrap();
        let place = SocketId::Admin("127.0.0.1:1".parse().unwrap());
        let many = vec![open.as_fd(); DESCRIPTORS_MAX];
        let places = vec![place; DESCRIPTORS_MAX];
        left.send(&UpgradeMessage::Sockets(places.clone()), &many)
            .unwrap();
        left.send(&UpgradeMessage::Serving, &[]).unwrap();
        left.send(&UpgradeMessage::Sockets(places[..1].to_vec()), &many[..1])
            .unwrap();
        drop(left);
        let (word, fds) = right.receive().unwrap().unwrap();
        assert!(matches!(word, UpgradeMessage::Sockets(found) if found == places));
        assert_eq!(fds.len(), DESCRIPTORS_MAX);
        let (word, fds) = right.receive().unwrap().unwrap();
        assert!(matches!(word, UpgradeMessage::Serving) && fds.is_empty());
        let (_, fds) = right.receive().unwrap().unwrap();
        let mut text = String::new();
        let last = fds.into_iter().next_back().unwrap();
        File::from(last).read_to_string(&mut text).unwrap();
        assert_eq!(text, "mine");
        assert!(right.receive().unwrap().is_none());
    }

    #[test]
    fn late_invalid_oversized_and_truncated_messages_are_errors() {
        let (left, right) = UnixStream::pair().unwrap();
        let channel = UpgradeChannel::new(right);
        channel
            .wait_at_most(Some(Duration::from_millis(10)))
            .unwrap();
        let silent = channel.receive().unwrap_err();
        assert_eq!(silent.kind(), io::ErrorKind::WouldBlock);
        (&left).write_all(b"\0\0\0\x02no").unwrap();
        assert!(channel.receive().is_err());
        (&left).write_all(b"\xff\xff\xff\xff").unwrap();
        assert!(channel.receive().is_err());
        (&left).write_all(b"\0\0").unwrap();
        drop(left);
        assert!(channel.receive().is_err());
    }
}
