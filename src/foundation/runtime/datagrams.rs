#![allow(unsafe_code)]
//! Listening UDP sockets, of QUIC and of udp listeners: batches of datagrams in and out.
//!
//! They are no operations of the ring. A worker waits for readiness and then makes these calls,
//! with io_uring as with epoll.
//!
//! quinn-udp receives, but does not send: after any `EINVAL`, which a single peer can cause, it
//! gives up segmentation offload and ECN for the whole socket.

use std::cell::Cell;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::offset_of;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use quinn_udp::{RecvMeta, UdpSocketState};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Timeout};
use socket2::{MsgHdr, SockAddr, SockRef};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};

/// Maximum number of datagrams that one call receives.
pub const BATCH_MAX: usize = 32;

/// Buffer size for one received datagram. The limit advertised to clients is 1,472 bytes.
const DATAGRAM_BYTES: usize = 2048;

/// Buffer size in which every datagram fits.
pub const WHOLE_DATAGRAM_BYTES: usize = 1 << 16;

/// Maximum number of datagrams in one send. The kernel permits 64, but only 64 KiB in all.
const SEGMENTS_MAX: usize = 44;

/// The size of the kernel's buffers, if net.core.rmem_max and wmem_max permit it. One socket
/// carries all clients of a worker.
const BUFFER_BYTES: usize = 4 << 20;

/// The features that the kernel supports for a UDP socket. The default represents a simulated
/// socket.
#[derive(Default)]
pub struct DatagramSocket {
    state: Option<UdpSocketState>,
    has_warned: Cell<bool>,
}

/// The control messages of one send, in the layout of cmsg(3).
struct ControlMessages {
    /// Room for the traffic class, the segment size and the source address.
    bytes: [u8; 96],
    length: usize,
}

/// The datagrams of one receive.
pub struct DatagramBatch {
    bytes: Box<[u8]>,
    received: Vec<(DatagramPath, usize)>,
}

impl DatagramSocket {
    /// Sets the options that QUIC needs.
    ///
    /// # Errors
    /// If the kernel rejects one of them.
    pub fn new(fd: BorrowedFd<'_>) -> io::Result<DatagramSocket> {
        let state = UdpSocketState::new((&fd).into())?;
        // Receive offload merges the datagrams of one address and port, even those of different
        // connections. They would all go to the socket that the first one names.
        set_option(fd, libc::SOL_UDP, libc::UDP_GRO, 0);
        set_option(fd, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 0);
        sockopt::set_socket_recv_buffer_size(fd, BUFFER_BYTES)?;
        sockopt::set_socket_send_buffer_size(fd, BUFFER_BYTES)?;
        Ok(DatagramSocket {
            state: Some(state),
            has_warned: Cell::new(false),
        })
    }

    /// Sets the options for relayed datagrams. Unlike those of QUIC, they may be fragmented.
    ///
    /// # Errors
    /// If the kernel rejects one of them.
    pub fn for_relay(fd: BorrowedFd<'_>) -> io::Result<DatagramSocket> {
        let socket = DatagramSocket::new(fd)?;
        set_option(
            fd,
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            libc::IP_PMTUDISC_WANT,
        );
        set_option(
            fd,
            libc::IPPROTO_IPV6,
            libc::IPV6_MTU_DISCOVER,
            libc::IPV6_PMTUDISC_WANT,
        );
        set_option(fd, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, 0);
        Ok(socket)
    }

    /// Returns how many datagrams one send may have.
    #[must_use]
    pub fn segments_max(&self) -> usize {
        let state = self.state.as_ref();
        state.map_or(SEGMENTS_MAX, |state| {
            state.max_gso_segments().min(SEGMENTS_MAX)
        })
    }

    /// Sends all datagrams. After an error, `datagrams` contains those that were not sent.
    ///
    /// If the kernel cannot segment them, they are sent one by one. That depends on the route, so
    /// it has no effect on later sends.
    ///
    /// # Errors
    /// `AGAIN` if there is no room; `MSGSIZE` if they are too long for the network.
    pub fn send(&self, fd: BorrowedFd<'_>, datagrams: &mut OutgoingDatagrams) -> Result<(), Errno> {
        let OutgoingDatagrams { path, length, .. } = *datagrams;
        if datagrams.bytes.len() <= length {
            return send_message(fd, path, &datagrams.bytes, None);
        }
        let segment_size = u16::try_from(length).map_err(|_| Errno::MSGSIZE)?;
        let error = match send_message(fd, path, &datagrams.bytes, Some(segment_size)) {
            Err(error @ (Errno::IO | Errno::INVAL)) => error,
            result => return result,
        };
        let mut sent = 0;
        let result = datagrams.each().try_for_each(|datagram| {
            send_message(fd, path, datagram, None)?;
            sent += datagram.len();
            Ok(())
        });
        datagrams.bytes.drain(..sent);
        if sent > 0 && !self.has_warned.replace(true) {
            tracing::warn!(
                %error,
                "UDP segmentation offload does not work on the route to {}: large responses over \
                 HTTP/3 take more CPU there",
                path.remote.ip()
            );
        }
        result
    }
}

/// Sends one datagram from the local address of `path`.
///
/// # Errors
/// `AGAIN` if there is no room, or why the address cannot be reached.
pub fn send_one(fd: BorrowedFd<'_>, path: DatagramPath, bytes: &[u8]) -> Result<(), Errno> {
    send_message(fd, path, bytes, None)
}

/// Sends `bytes` as one datagram, or as several of `segment_size` bytes.
fn send_message(
    fd: BorrowedFd<'_>,
    path: DatagramPath,
    bytes: &[u8],
    segment_size: Option<u16>,
) -> Result<(), Errno> {
    let control = ControlMessages::new(path, segment_size);
    let destination = SockAddr::from(path.remote);
    let buffers = [IoSlice::new(bytes)];
    let message = MsgHdr::new()
        .with_addr(&destination)
        .with_buffers(&buffers)
        .with_control(&control.bytes[..control.length]);
    match SockRef::from(&fd).sendmsg(&message, 0) {
        Ok(_) => Ok(()),
        Err(error) => Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
    }
}

impl ControlMessages {
    fn new(path: DatagramPath, segment_size: Option<u16>) -> ControlMessages {
        let mut control = ControlMessages {
            bytes: [0; _],
            length: 0,
        };
        let ecn = libc::c_int::from(path.ecn).to_ne_bytes();
        if path.remote.ip().to_canonical().is_ipv4() {
            control.push(libc::IPPROTO_IP, libc::IP_TOS, &ecn);
        } else {
            control.push(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, &ecn);
        }
        if let Some(size) = segment_size {
            control.push(libc::SOL_UDP, libc::UDP_SEGMENT, &size.to_ne_bytes());
        }
        match path.local {
            Some(IpAddr::V4(source)) => {
                let mut info = [0; size_of::<libc::in_pktinfo>()];
                info[offset_of!(libc::in_pktinfo, ipi_spec_dst)..][..4]
                    .copy_from_slice(&source.octets());
                control.push(libc::IPPROTO_IP, libc::IP_PKTINFO, &info);
            }
            Some(IpAddr::V6(source)) => {
                let mut info = [0; size_of::<libc::in6_pktinfo>()];
                info[offset_of!(libc::in6_pktinfo, ipi6_addr)..][..16]
                    .copy_from_slice(&source.octets());
                control.push(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &info);
            }
            None => {}
        }
        control
    }

    fn push(&mut self, level: libc::c_int, kind: libc::c_int, data: &[u8]) {
        let length = size_of::<libc::cmsghdr>() + data.len();
        let fields: [&[u8]; 4] = [
            &length.to_ne_bytes(),
            &level.to_ne_bytes(),
            &kind.to_ne_bytes(),
            data,
        ];
        for field in fields {
            self.bytes[self.length..][..field.len()].copy_from_slice(field);
            self.length += field.len();
        }
        self.length = self.length.next_multiple_of(size_of::<usize>());
    }
}

impl Default for DatagramBatch {
    fn default() -> DatagramBatch {
        DatagramBatch::new(DATAGRAM_BYTES)
    }
}

impl DatagramBatch {
    /// Creates a batch for datagrams of up to `length_max` bytes.
    #[must_use]
    pub fn new(length_max: usize) -> DatagramBatch {
        DatagramBatch {
            bytes: vec![0; BATCH_MAX * length_max].into(),
            received: Vec::with_capacity(BATCH_MAX),
        }
    }

    fn length_max(&self) -> usize {
        self.bytes.len() / BATCH_MAX
    }

    /// Replaces the datagrams by those that wait at a socket. There are none after an error, which
    /// concerns a single datagram at most.
    pub fn receive(&mut self, fd: BorrowedFd<'_>, socket: &DatagramSocket) {
        self.clear();
        let Some(state) = &socket.state else { return };
        let length_max = self.length_max();
        let mut spaces = self.bytes.chunks_mut(length_max);
        let mut spaces: [IoSliceMut<'_>; BATCH_MAX] =
            std::array::from_fn(|_| IoSliceMut::new(spaces.next().unwrap_or_default()));
        let mut headers = [RecvMeta::default(); BATCH_MAX];
        let count = state.recv((&fd).into(), &mut spaces, &mut headers);
        for header in &headers[..count.unwrap_or(0)] {
            let path = DatagramPath {
                remote: header.addr,
                local: header.dst_ip,
                ecn: header.ecn.map_or(0, |ecn| ecn as u8),
            };
            self.received.push((path, header.len.min(length_max)));
        }
    }

    pub fn clear(&mut self) {
        self.received.clear();
    }

    /// Adds a datagram in place of the kernel.
    ///
    /// # Panics
    /// If the batch is full, or the datagram too long.
    pub fn push(&mut self, path: DatagramPath, bytes: &[u8]) {
        let length_max = self.length_max();
        let space = &mut self.bytes[self.received.len() * length_max..][..length_max];
        space[..bytes.len()].copy_from_slice(bytes);
        self.received.push((path, bytes.len()));
    }

    /// Whether more datagrams may wait.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.received.len() == BATCH_MAX
    }

    pub fn each(&self) -> impl Iterator<Item = (DatagramPath, &[u8])> {
        let spaces = self.bytes.chunks(self.length_max());
        let received = self.received.iter().zip(spaces);
        received.map(|((path, length), space)| (*path, &space[..*length]))
    }
}

/// Returns how many datagrams the kernel has dropped for a socket since it was opened.
#[must_use]
pub fn dropped(fd: BorrowedFd<'_>) -> Option<u32> {
    /// The position of SK_MEMINFO_DROPS.
    const DROPS: usize = 8;
    let mut values = [0_u32; DROPS + 1];
    let mut length = size_of_val(&values) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `values`; the descriptor is open because
    // it is borrowed.
    let result = unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(values[DROPS])
}

/// Marks a socket that several processes hold as read by the one with this number, which must be
/// between 1 and a million. The mark is the receive timeout in seconds: all processes see it, and
/// it has no effect on a socket that never blocks.
///
/// # Errors
/// If the kernel rejects the option.
pub fn set_reader(fd: BorrowedFd<'_>, reader: u32) -> Result<(), Errno> {
    sockopt::set_socket_timeout(fd, Timeout::Recv, Some(Duration::from_secs(reader.into())))
}

/// Removes the mark of [`set_reader`].
///
/// # Errors
/// If the kernel rejects the option.
pub fn clear_reader(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    sockopt::set_socket_timeout(fd, Timeout::Recv, None)
}

/// Returns the mark of [`set_reader`].
#[must_use]
pub fn reader(fd: BorrowedFd<'_>) -> Option<u32> {
    let timeout = sockopt::socket_timeout(fd, Timeout::Recv).ok()??;
    timeout.as_secs().try_into().ok()
}

/// Sets an option, if the kernel knows it.
fn set_option(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int, value: libc::c_int) {
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the option reads one int through the pointer, which points to `value`; the descriptor
    // is open because it is borrowed.
    unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            length,
        )
    };
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    /// A server on all addresses, and one of its clients.
    struct SocketPair {
        server: UdpSocket,
        features: DatagramSocket,
        client: UdpSocket,
        client_features: DatagramSocket,
        path: DatagramPath,
    }

    impl SocketPair {
        /// Binds both sockets. The server sees its client at `remote`, and replies from `local`.
        fn new(any: &str, remote: &str, local: &str) -> io::Result<SocketPair> {
            let remote: IpAddr = remote.parse().unwrap();
            let server = UdpSocket::bind((any, 0))?;
            let client = UdpSocket::bind((remote.to_canonical(), 0))?;
            Ok(SocketPair {
                features: DatagramSocket::new(server.as_fd())?,
                client_features: DatagramSocket::new(client.as_fd())?,
                path: DatagramPath {
                    remote: (remote, client.local_addr()?.port()).into(),
                    local: local.parse().ok(),
                    ecn: 2,
                },
                server,
                client,
            })
        }

        fn send(&self, path: DatagramPath) -> Result<(), Errno> {
            let mut datagrams = OutgoingDatagrams {
                path,
                bytes: b"aabbc".to_vec(),
                length: 2,
            };
            self.features.send(self.server.as_fd(), &mut datagrams)
        }

        #[track_caller]
        fn assert_delivers(&self) {
            self.send(self.path).unwrap();
            let mut batch = DatagramBatch::default();
            let mut received = Vec::new();
            while received.len() < 3 {
                let mut fds = [PollFd::new(&self.client, PollFlags::IN)];
                let limit = Timespec::try_from(Duration::from_secs(60)).unwrap();
                assert_eq!(poll(&mut fds, Some(&limit)), Ok(1));
                batch.receive(self.client.as_fd(), &self.client_features);
                for (path, bytes) in batch.each() {
                    assert_eq!(path.remote.ip(), self.path.local.unwrap().to_canonical());
                    assert_eq!(path.ecn, self.path.ecn);
                    received.push(bytes.to_vec());
                }
            }
            assert_eq!(received, [&b"aa"[..], b"bb", b"c"]);
        }
    }

    #[test]
    fn error_of_one_peer_leaves_offload_and_ecn_on() {
        let ipv4 = SocketPair::new("0.0.0.0", "127.0.0.1", "127.0.0.5").unwrap();
        // These fail on a machine without IPv6.
        let mapped = SocketPair::new("::", "::ffff:127.0.0.1", "::ffff:127.0.0.5");
        let ipv6 = SocketPair::new("::", "::1", "::1");
        for pair in [ipv4].into_iter().chain(mapped).chain(ipv6) {
            let mut to_port_zero = pair.path;
            to_port_zero.remote.set_port(0);
            assert_eq!(pair.send(to_port_zero), Err(Errno::INVAL));
            // The source address has left this machine, or is no unicast address.
            let sources = if pair.path.remote.ip().to_canonical().is_ipv4() {
                ["192.0.2.55", "255.255.255.255"]
            } else {
                ["2001:db8::55", "ff02::1"]
            };
            for source in sources {
                let local = source.parse().ok();
                assert!(pair.send(DatagramPath { local, ..pair.path }).is_err());
            }
            assert_eq!(pair.features.segments_max(), SEGMENTS_MAX);
            pair.assert_delivers();
            assert!(!pair.features.has_warned.get());
        }
    }

    #[test]
    fn datagrams_that_the_kernel_cannot_segment_are_sent_one_by_one() {
        let pair = SocketPair::new("0.0.0.0", "127.0.0.1", "127.0.0.5").unwrap();
        // The kernel rejects segmentation on a socket without checksums.
        set_option(pair.server.as_fd(), libc::SOL_SOCKET, libc::SO_NO_CHECK, 1);
        pair.assert_delivers();
        assert!(pair.features.has_warned.get());
        assert_eq!(pair.features.segments_max(), SEGMENTS_MAX);
    }
}
