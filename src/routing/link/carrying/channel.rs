//! Packets and descriptors between two workers of different processes. No call blocks.
//!
//! A packet arrives whole or not at all, so its sender always knows whether the other side may
//! have it. The drivers do not watch the socket. Instead, the first packet in each direction has
//! the eventfd that wakes its sender, and the newest version of records that this reads.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags,
    SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType,
    recvmsg, sendmsg, shutdown, socketpair,
};
use weir_runtime::kick::Kick;

use super::record::RECORD_VERSION;

/// Maximum size of a packet. A socket takes a little more by default (`net.core.wmem_default`).
pub const PACKET_BYTES_MAX: usize = 192 * 1024;

/// Maximum number of descriptors in a packet.
const SOCKETS_MAX: usize = 2;

/// One end of a channel.
pub struct CarryChannel {
    socket: OwnedFd,
    /// Wakes the other worker; `None` until its first packet has arrived.
    peer: Option<Kick>,
}

/// The result of [`CarryChannel::receive`].
#[derive(Debug)]
pub enum ChannelInput {
    /// A packet of this length, and its descriptors.
    Packet(usize, Vec<OwnedFd>),
    /// A packet of this length, of which bytes or descriptors were lost for lack of room.
    Truncated(usize),
    Empty,
    Closed,
}

impl CarryChannel {
    /// Returns one end of a new channel, and the socket of the other end.
    ///
    /// # Errors
    /// If the process is out of descriptors.
    pub fn pair() -> io::Result<(CarryChannel, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (own, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((CarryChannel::from(own), other))
    }

    /// Sends the first packet. `kick` wakes this worker.
    ///
    /// # Errors
    /// If the other end is closed.
    pub fn greet(&self, kick: &Kick) -> Result<(), Errno> {
        self.send(&[RECORD_VERSION], &[kick.as_fd()])
    }

    /// Reports whether the first packet of the other worker has arrived.
    #[must_use]
    pub fn is_greeted(&self) -> bool {
        self.peer.is_some()
    }

    /// Sends a packet that is not empty. The other worker notices it after [`Self::wake_peer`].
    ///
    /// # Errors
    /// If nothing was sent: `AGAIN` while the channel is full.
    pub fn send(&self, bytes: &[u8], sockets: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut room);
        if bytes.len() > PACKET_BYTES_MAX
            || !sockets.is_empty() && !control.push(SendAncillaryMessage::ScmRights(sockets))
        {
            return Err(Errno::MSGSIZE);
        }
        let parts = [IoSlice::new(bytes)];
        sendmsg(&self.socket, &parts, &mut control, SendFlags::NOSIGNAL).map(drop)
    }

    pub fn wake_peer(&self) {
        if let Some(peer) = &self.peer {
            peer.kick();
        }
    }

    /// Receives the next packet after the first one into `buffer`.
    pub fn receive(&mut self, buffer: &mut [u8]) -> ChannelInput {
        let input = self.receive_any(buffer);
        match input {
            ChannelInput::Packet(_, mut fds) if !self.is_greeted() && fds.len() == 1 => {
                self.peer = fds.pop().map(Kick::from);
                // It may have looked for our first packet before that was sent.
                self.wake_peer();
                self.receive_any(buffer)
            }
            ChannelInput::Packet(..) | ChannelInput::Truncated(_) if !self.is_greeted() => {
                ChannelInput::Closed
            }
            input => input,
        }
    }

    /// Makes all further sends of the other worker fail.
    pub fn close_input(&self) {
        let _ = shutdown(&self.socket, Shutdown::Read);
    }

    fn receive_any(&self, buffer: &mut [u8]) -> ChannelInput {
        let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut room);
        let mut parts = [IoSliceMut::new(buffer)];
        // Without close-on-exec, the process of the next upgrade would inherit every connection.
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = loop {
            match recvmsg(&self.socket, &mut parts, &mut control, flags) {
                Ok(received) if received.bytes > 0 => break received,
                // A reset is reported once, ahead of the packets that the peer had sent before.
                Err(Errno::CONNRESET | Errno::INTR) => {}
                Err(Errno::AGAIN) => return ChannelInput::Empty,
                Ok(_) | Err(_) => return ChannelInput::Closed,
            }
        };
        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(more) = message {
                fds.extend(more);
            }
        }
        if received
            .flags
            .intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC)
        {
            return ChannelInput::Truncated(received.bytes);
        }
        ChannelInput::Packet(received.bytes, fds)
    }
}

impl From<OwnedFd> for CarryChannel {
    fn from(socket: OwnedFd) -> CarryChannel {
        CarryChannel { socket, peer: None }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::{FdFlags, fcntl_getfd};

    use super::*;

    fn greeted_pair() -> (CarryChannel, CarryChannel) {
        let (mut old, other) = CarryChannel::pair().unwrap();
        let mut new = CarryChannel::from(other);
        let kick = Kick::new().unwrap();
        old.greet(&kick).unwrap();
        new.greet(&kick).unwrap();
        for end in [&mut old, &mut new] {
            assert!(matches!(end.receive(&mut [0; 8]), ChannelInput::Empty));
            assert!(end.is_greeted());
        }
        (old, new)
    }

    #[test]
    fn descriptors_arrive_with_their_packet_and_are_closed_on_exec() {
        let (old, mut new) = greeted_pair();
        let socket = Kick::new().unwrap();
        old.send(b"first", &[socket.as_fd(), socket.as_fd()])
            .unwrap();
        old.send(b"much too long", &[socket.as_fd()]).unwrap();
        let mut buffer = [0; 8];
        let ChannelInput::Packet(5, fds) = new.receive(&mut buffer) else {
            panic!("no packet");
        };
        assert_eq!(fds.len(), 2);
        assert_eq!(fcntl_getfd(&fds[0]), Ok(FdFlags::CLOEXEC));
        assert!(matches!(
            new.receive(&mut buffer),
            ChannelInput::Truncated(8)
        ));
    }

    #[test]
    fn replies_arrive_after_a_close_with_unread_offers() {
        let (mut old, new) = greeted_pair();
        old.send(b"unread", &[]).unwrap();
        new.close_input();
        assert_eq!(old.send(b"late", &[]), Err(Errno::PIPE));
        new.send(b"no", &[]).unwrap();
        drop(new);
        assert!(matches!(
            old.receive(&mut [0; 8]),
            ChannelInput::Packet(2, _)
        ));
    }
}
