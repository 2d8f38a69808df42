#![allow(unsafe_code)]
//! UDP sockets for QUIC: batches of datagrams in and out.
//!
//! They are no operations of the ring. A worker waits for readiness and then makes these calls,
//! with io_uring as with epoll.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use quinn_udp::{EcnCodepoint, RecvMeta, Transmit, UdpSocketState};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Timeout};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};

/// Maximum number of datagrams that one call receives.
pub const BATCH_MAX: usize = 32;

/// Space for one received datagram. Clients are told to send at most 1,472 bytes.
const DATAGRAM_BYTES: usize = 2048;

/// Maximum number of datagrams in one send. The kernel permits 64, but only 64 KiB in all.
const SEGMENTS_MAX: usize = 44;

/// The size of the kernel's buffers, if net.core.rmem_max and wmem_max permit it. One socket
/// carries all clients of a worker.
const BUFFER_BYTES: usize = 4 << 20;

/// What the kernel supports for a UDP socket. The default stands for a simulated socket.
#[derive(Default)]
pub struct DatagramSocket(Option<UdpSocketState>);

/// The datagrams of one receive.
pub struct DatagramBatch {
    bytes: Box<[u8]>,
    received: Vec<(DatagramPath, usize)>,
}

impl DatagramSocket {
    /// Sets the options that QUIC needs.
    ///
    /// # Errors
    /// If the kernel refuses one of them.
    pub fn new(fd: BorrowedFd<'_>) -> io::Result<DatagramSocket> {
        let state = UdpSocketState::new((&fd).into())?;
        // Receive offload merges the datagrams of one address and port, even those of different
        // connections. They would all go to the socket that the first one names.
        switch_off(fd, libc::SOL_UDP, libc::UDP_GRO);
        switch_off(fd, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS);
        sockopt::set_socket_recv_buffer_size(fd, BUFFER_BYTES)?;
        sockopt::set_socket_send_buffer_size(fd, BUFFER_BYTES)?;
        Ok(DatagramSocket(Some(state)))
    }

    /// Returns how many datagrams one send may have. It falls to 1 if the network card turns out to
    /// lack segmentation offload.
    #[must_use]
    pub fn segments_max(&self) -> usize {
        let state = self.0.as_ref();
        state.map_or(SEGMENTS_MAX, |it| it.max_gso_segments().min(SEGMENTS_MAX))
    }

    /// Sends all datagrams, or none.
    ///
    /// # Errors
    /// `AGAIN` if there is no room; `MSGSIZE` if they are too long for the network.
    pub fn send(&self, fd: BorrowedFd<'_>, datagrams: &OutgoingDatagrams) -> Result<(), Errno> {
        let transmit = Transmit {
            destination: datagrams.path.remote,
            ecn: EcnCodepoint::from_bits(datagrams.path.ecn),
            contents: &datagrams.bytes,
            segment_size: Some(datagrams.length),
            src_ip: datagrams.path.local,
        };
        let state = self.0.as_ref().ok_or(Errno::NOTSOCK)?;
        let sent = state.try_send((&fd).into(), &transmit);
        sent.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
    }
}

impl Default for DatagramBatch {
    fn default() -> DatagramBatch {
        DatagramBatch {
            bytes: vec![0; BATCH_MAX * DATAGRAM_BYTES].into(),
            received: Vec::with_capacity(BATCH_MAX),
        }
    }
}

impl DatagramBatch {
    /// Replaces the datagrams by those that wait at a socket. There are none after an error, which
    /// concerns a single datagram at most.
    pub fn receive(&mut self, fd: BorrowedFd<'_>, socket: &DatagramSocket) {
        self.clear();
        let Some(state) = &socket.0 else { return };
        let mut spaces = self.bytes.chunks_mut(DATAGRAM_BYTES);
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
            self.received.push((path, header.len.min(DATAGRAM_BYTES)));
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
        let space = &mut self.bytes[self.received.len() * DATAGRAM_BYTES..][..DATAGRAM_BYTES];
        space[..bytes.len()].copy_from_slice(bytes);
        self.received.push((path, bytes.len()));
    }

    /// Whether more datagrams may wait.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.received.len() == BATCH_MAX
    }

    pub fn each(&self) -> impl Iterator<Item = (DatagramPath, &[u8])> {
        let spaces = self.bytes.chunks(DATAGRAM_BYTES);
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
/// If the kernel refuses the option.
pub fn set_reader(fd: BorrowedFd<'_>, reader: u32) -> Result<(), Errno> {
    sockopt::set_socket_timeout(fd, Timeout::Recv, Some(Duration::from_secs(reader.into())))
}

/// Returns the mark of [`set_reader`].
#[must_use]
pub fn reader(fd: BorrowedFd<'_>) -> Option<u32> {
    let timeout = sockopt::socket_timeout(fd, Timeout::Recv).ok()??;
    timeout.as_secs().try_into().ok()
}

/// Sets an option to 0. A kernel that does not know the option has not switched it on either.
fn switch_off(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int) {
    let off: libc::c_int = 0;
    let length = size_of_val(&off) as libc::socklen_t;
    // SAFETY: the option reads one int through the pointer, which points to `off`; the descriptor
    // is open because it is borrowed.
    unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const off).cast(), length) };
}
