#![allow(unsafe_code)]
//! Socket calls that are not worth an operation of the ring: they never block, and are made once
//! per connection or only in rare states.

use std::io;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::sockopt;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown,
    SocketAddrUnix, SocketFlags, SocketType,
};
use rustix::pipe::{PipeFlags, SpliceFlags};
use socket2::SockRef;
use weir_base::address::{UNIX_CLIENT, UnixPath};

use crate::driver::UNUSABLE_CLIENT;
use crate::fs::links;

/// Starts a connection, from the local address `source` if one is given. The connection is usable
/// at once: data to send or receive waits in the kernel until the handshake is done, and these
/// operations fail with the handshake's error if it fails.
///
/// The port is chosen when the connection is made and not when the address is bound
/// (`IP_BIND_ADDRESS_NO_PORT`, of IPv6 sockets as well), so it need only be free towards `address`.
///
/// # Errors
/// Out of descriptors or ports, or an address that cannot be reached at all. `ADDRNOTAVAIL` also
/// when `source` is no address of this machine.
pub fn connect(address: &SocketAddr, source: Option<IpAddr>) -> Result<OwnedFd, Errno> {
    let fd = socket_for(address, SocketType::STREAM)?;
    sockopt::set_tcp_nodelay(&fd, true)?;
    if let Some(source) = source {
        bind_without_port(&fd)?;
        rustix::net::bind(&fd, &SocketAddr::new(source, 0))?;
    }
    match rustix::net::connect(&fd, address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(fd),
        Err(error) => Err(error),
    }
}

/// Starts a connection like [`connect`], from the address of a client.
///
/// # Errors
/// Those of that function, or [`UNUSABLE_CLIENT`].
pub fn connect_as(address: &SocketAddr, client: IpAddr) -> Result<OwnedFd, Errno> {
    let fd = socket_for(address, SocketType::STREAM)?;
    sockopt::set_tcp_nodelay(&fd, true)?;
    bind_without_port(&fd)?;
    connect_transparently(&fd, address, client)?;
    Ok(fd)
}

/// Binds a socket to the address of a client, with a port of the kernel's choice, and connects it.
pub(crate) fn connect_transparently(
    fd: &OwnedFd,
    address: &SocketAddr,
    client: IpAddr,
) -> Result<(), Errno> {
    // The kernel would replace these by an address of its own.
    let is_replaced = client.is_unspecified()
        || client.is_multicast()
        || client == Ipv4Addr::BROADCAST
        || client != client.to_canonical();
    if is_replaced || client.is_ipv4() != address.is_ipv4() {
        return Err(UNUSABLE_CLIENT);
    }
    set_transparent(fd, client).map_err(|_| UNUSABLE_CLIENT)?;
    rustix::net::bind(fd, &SocketAddr::new(client, 0)).map_err(|error| match error {
        Errno::ADDRINUSE => Errno::ADDRNOTAVAIL,
        _ => UNUSABLE_CLIENT,
    })?;
    match rustix::net::connect(fd, address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(()),
        // A loopback address cannot reach another machine.
        Err(Errno::INVAL) => Err(UNUSABLE_CLIENT),
        Err(error) => Err(error),
    }
}

fn set_transparent(fd: &OwnedFd, client: IpAddr) -> io::Result<()> {
    match client {
        IpAddr::V4(_) => SockRef::from(fd).set_ip_transparent_v4(true),
        IpAddr::V6(_) => SockRef::from(fd).set_ip_transparent_v6(true),
    }
}

/// Reports whether the calling thread has the privilege that [`connect_as`] needs.
#[must_use]
pub fn may_connect_as_client() -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    socket_for(&address, SocketType::STREAM)
        .is_ok_and(|fd| set_transparent(&fd, address.ip()).is_ok())
}

/// Opens a socket of the family of `address`.
#[inline]
pub(crate) fn socket_for(address: &SocketAddr, kind: SocketType) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(family, kind, flags, None)
}

/// Connects to a unix socket, which takes no time.
///
/// # Errors
/// Out of descriptors, or why the other end cannot be reached: `AGAIN` if its accept queue is full,
/// `LOOP` if the path leads through a link that another user may have placed.
pub fn connect_unix(path: &UnixPath) -> Result<OwnedFd, Errno> {
    let file = links::locate(Path::new(path.as_str()))?;
    // The given path may lead to another file by now; this one leads to the file that was found.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&fd, &SocketAddrUnix::new(path)?)?;
    Ok(fd)
}

/// Makes a later bind reserve the address alone, without a port.
fn bind_without_port(fd: &OwnedFd) -> Result<(), Errno> {
    let on: libc::c_int = 1;
    // SAFETY: the option reads one int through the pointer, which points to `on`; the descriptor is
    // open because it is borrowed.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_BIND_ADDRESS_NO_PORT,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)),
    }
}

/// Makes the kernel probe a connection after `idle` without traffic, every `interval`, and end it
/// after `count` probes without a response; without `idle` there are no probes. Connections inherit
/// this from their listening socket.
///
/// # Errors
/// When the kernel rejects a value.
pub fn keep_alive(
    fd: BorrowedFd<'_>,
    idle: Option<Duration>,
    interval: Duration,
    count: u32,
) -> Result<(), Errno> {
    if let Some(idle) = idle {
        sockopt::set_tcp_keepidle(fd, idle)?;
        sockopt::set_tcp_keepintvl(fd, interval)?;
        sockopt::set_tcp_keepcnt(fd, count)?;
    }
    sockopt::set_socket_keepalive(fd, idle.is_some())
}

/// Makes the kernel prefer this listening socket to others on the same address for connections
/// whose first packet arrives on the CPU of the calling thread. If `wanted` is false, undoes that.
/// It sets `SO_INCOMING_CPU`, which applies to sockets with SO_REUSEPORT since Linux 6.2.
///
/// # Errors
/// When the kernel does not know the option.
pub(crate) fn prefer_own_cpu(listener: &OwnedFd, wanted: bool) -> Result<(), Errno> {
    /// The kernel's value for no CPU (-1).
    const NONE: u32 = u32::MAX;
    let cpu = u32::try_from(rustix::thread::sched_getcpu()).unwrap_or(NONE);
    // A thread that is not pinned has no CPU of its own.
    let is_pinned = rustix::thread::sched_getaffinity(None).is_ok_and(|cpus| cpus.count() == 1);
    sockopt::set_socket_incoming_cpu(listener, if wanted && is_pinned { cpu } else { NONE })
}

/// Returns every address of the machine's network interfaces; none if the kernel lists none.
#[must_use]
pub fn machine_addresses() -> Vec<IpAddr> {
    let mut first = std::ptr::null_mut();
    // SAFETY: getifaddrs writes one pointer through its argument, which points to `first`.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return Vec::new();
    }
    let mut addresses = Vec::new();
    let mut next: *const libc::ifaddrs = first;
    // SAFETY: `next` is null or an entry of the list, which lives until it is freed below.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        if entry.ifa_addr.is_null() {
            continue;
        }
        // SAFETY: the address is not null, and its family says which type it has.
        addresses.extend(unsafe {
            match i32::from((*entry.ifa_addr).sa_family) {
                libc::AF_INET => {
                    let address = *entry.ifa_addr.cast::<libc::sockaddr_in>();
                    Some(IpAddr::from(address.sin_addr.s_addr.to_ne_bytes()))
                }
                libc::AF_INET6 => {
                    let address = *entry.ifa_addr.cast::<libc::sockaddr_in6>();
                    Some(IpAddr::from(address.sin6_addr.s6_addr))
                }
                _ => None,
            }
        });
    }
    // SAFETY: `first` is the list getifaddrs made, freed once, and nothing points into it any more.
    unsafe { libc::freeifaddrs(first) };
    addresses
}

/// Accepts a connection from the backlog of a listening socket.
///
/// # Errors
/// `AGAIN` when no connection waits.
pub fn accept(listener: impl AsFd) -> Result<OwnedFd, Errno> {
    rustix::net::accept_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)
}

/// Returns a reserve descriptor: when descriptors run out, closing it frees one.
///
/// # Errors
/// Out of descriptors.
pub fn spare() -> Result<OwnedFd, Errno> {
    rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)
}

/// The lowest number of an [`unopened`] descriptor. The table of a process that reached it would
/// take 16 GiB.
pub const UNOPENED_FROM: i32 = i32::MAX - (1 << 24);

/// Returns a descriptor that refers to nothing, for simulations with more connections than the
/// process may open. It must be given up with `into_raw_fd`: debug builds abort if it is dropped.
#[must_use]
pub fn unopened(number: u32) -> OwnedFd {
    let number = UNOPENED_FROM + (number % (1 << 24)).cast_signed();
    // SAFETY: no file has this number, so no other owner is affected, and calls fail with EBADF.
    unsafe { std::os::fd::FromRawFd::from_raw_fd(number) }
}

/// Whether the handshake of a connection begun by [`connect`] is done.
#[must_use]
pub fn is_connected(fd: BorrowedFd<'_>) -> bool {
    rustix::net::getpeername(fd).is_ok_and(|peer| peer.is_some())
}

/// Returns the error of a connection that failed before it was established.
#[must_use]
pub fn pending_error(fd: BorrowedFd<'_>) -> Option<Errno> {
    sockopt::socket_error(fd).ok()?.err()
}

/// Returns the other end's address; [`UNIX_CLIENT`] for a unix socket.
#[must_use]
pub(crate) fn peer_address(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    let address = rustix::net::getpeername(fd).ok().flatten()?;
    Some(address.try_into().unwrap_or(UNIX_CLIENT))
}

/// Returns whether this is a unix socket.
pub(crate) fn is_unix(fd: BorrowedFd<'_>) -> bool {
    sockopt::socket_domain(fd).is_ok_and(|domain| domain == AddressFamily::UNIX)
}

/// Returns whether the other end has finished sending or reset the connection, even if data that it
/// sent before has not been read.
#[must_use]
pub fn has_hung_up(fd: BorrowedFd<'_>) -> bool {
    !poll_now(fd, PollFlags::RDHUP).is_empty()
}

/// Returns whether both directions of a connection have ended, as they have after a reset.
#[must_use]
pub(crate) fn is_disconnected(fd: BorrowedFd<'_>) -> bool {
    poll_now(fd, PollFlags::empty()).contains(PollFlags::HUP)
}

/// Returns the events of a socket without waiting; none if that fails.
fn poll_now(fd: BorrowedFd<'_>, wanted: PollFlags) -> PollFlags {
    let mut polled = [PollFd::from_borrowed_fd(fd, wanted)];
    let found = rustix::event::poll(&mut polled, Some(&Timespec::default()));
    found.map_or(PollFlags::empty(), |_| polled[0].revents())
}

/// Returns whether the other end has sent data or finished sending, or reset the connection.
#[must_use]
pub fn has_input(fd: BorrowedFd<'_>) -> bool {
    !poll_now(fd, PollFlags::IN | PollFlags::RDHUP).is_empty()
}

/// Returns the address of this end; [`UNIX_CLIENT`] for a unix socket.
#[must_use]
pub fn local_address(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    let address = rustix::net::getsockname(fd).ok()?;
    Some(address.try_into().unwrap_or(UNIX_CLIENT))
}

/// Returns the number of sent bytes that the other end has yet to acknowledge, or `None` if
/// unknown. A connection that is gone has none.
#[must_use]
pub(crate) fn unacknowledged(fd: BorrowedFd<'_>) -> Option<u32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: SIOCOUTQ (the same number as TIOCOUTQ) writes one int through the pointer, which
    // points to `bytes`; the descriptor is open because it is borrowed.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result != 0 {
        return None;
    }
    // After a reset, Linux still counts the bytes that it has discarded.
    if bytes > 0 && !is_connected(fd) {
        return Some(0);
    }
    u32::try_from(bytes).ok()
}

/// Returns the time since the other end of a TCP connection last took bytes; `None` for other
/// sockets, and before the handshake is done.
///
/// Linux does not record that moment. But a peer that does not read is sent no more data, and a
/// peer that is gone sends no more acknowledgements, so it is the earlier of these two events.
#[must_use]
pub(crate) fn time_since_delivery(fd: BorrowedFd<'_>) -> Option<Duration> {
    // SAFETY: `tcp_info` consists of integers.
    let info: libc::tcp_info = unsafe { option(fd, libc::IPPROTO_TCP, libc::TCP_INFO) }?;
    let millis = info.tcpi_last_data_sent.max(info.tcpi_last_ack_recv);
    is_connected(fd).then_some(Duration::from_millis(millis.into()))
}

/// Returns whether the other end of a TCP connection has ignored retransmissions or window probes
/// for as long as [`keep_alive`] lets it ignore keepalive probes. The kernel sends none of those
/// while it has data to deliver, and takes 15 minutes to give up.
///
/// `TCP_USER_TIMEOUT` would also end the connection of a live peer that keeps its window closed.
#[must_use]
pub(crate) fn is_unresponsive(fd: BorrowedFd<'_>) -> bool {
    /// Window probes can be two minutes apart, so a single lost one must not count.
    const PROBES_MIN: u8 = 3;
    // SAFETY: `tcp_info` consists of integers.
    let info = unsafe { option::<libc::tcp_info>(fd, libc::IPPROTO_TCP, libc::TCP_INFO) };
    let Some(info) = info else {
        return false;
    };
    let silent_millis = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    let ignores_data = info.tcpi_retransmits > 0 && info.tcpi_last_data_sent < silent_millis;
    (ignores_data || info.tcpi_probes >= PROBES_MIN)
        && keepalive_timeout(fd).is_some_and(|timeout| timeout.as_millis() <= silent_millis.into())
}

/// Returns the silence after which keepalive ends a connection, if it is enabled.
fn keepalive_timeout(fd: BorrowedFd<'_>) -> Option<Duration> {
    if !sockopt::socket_keepalive(fd).ok()? {
        return None;
    }
    let probing = sockopt::tcp_keepintvl(fd).ok()? * sockopt::tcp_keepcnt(fd).ok()?;
    Some(sockopt::tcp_keepidle(fd).ok()? + probing)
}

/// Returns the bytes of kernel memory in both queues of a socket.
#[must_use]
pub(crate) fn socket_memory(fd: BorrowedFd<'_>) -> usize {
    const RECEIVED: usize = libc::SK_MEMINFO_RMEM_ALLOC as usize;
    const QUEUED: usize = libc::SK_MEMINFO_WMEM_QUEUED as usize;
    // SAFETY: the value consists of integers.
    let info = unsafe { option::<[u32; QUEUED + 1]>(fd, libc::SOL_SOCKET, libc::SO_MEMINFO) };
    info.map_or(0, |info| info[RECEIVED] as usize + info[QUEUED] as usize)
}

/// Reads a socket option. Fields that the kernel does not know are zero.
///
/// # Safety
/// Any bytes must be a valid `T`.
unsafe fn option<T>(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int) -> Option<T> {
    let mut value = MaybeUninit::<T>::zeroed();
    let mut length = size_of::<T>() as libc::socklen_t;
    let pointer = value.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes to `value`; the descriptor is borrowed.
    let result = unsafe { libc::getsockopt(fd.as_raw_fd(), level, name, pointer, &raw mut length) };
    // SAFETY: all bytes are initialized, and the caller vouches that they are a valid `T`.
    (result == 0).then(|| unsafe { value.assume_init() })
}

/// Shuts down the sending half of a connection.
pub(crate) fn finish_sending(fd: BorrowedFd<'_>) {
    // Fails only if the connection is already gone, which its receive reports.
    let _ = rustix::net::shutdown(fd, Shutdown::Write);
}

/// Ends pending receives of this connection as if the other end had sent its last byte; returns
/// false if the connection is already gone. Unread data that has already arrived is still received
/// first.
#[must_use]
pub(crate) fn finish_receiving(fd: BorrowedFd<'_>) -> bool {
    rustix::net::shutdown(fd, Shutdown::Read).is_ok()
}

/// Makes the next close a reset, so that the other end learns that data may be missing.
pub(crate) fn reset_on_close(fd: BorrowedFd<'_>) {
    let _ = sockopt::set_socket_linger(fd, Some(Duration::ZERO));
}

/// Creates a pipe for [`splice`] that holds `capacity` bytes, or the usual 64 KiB if the kernel
/// rejects that (`pipe-max-size`).
///
/// # Errors
/// Out of descriptors, or of pages for pipes: a user with many pipes gets further ones of only two
/// pages from Linux, which are slow.
pub fn pipe(capacity: usize) -> Result<(OwnedFd, OwnedFd), Errno> {
    /// The usual capacity of a pipe that was not enlarged.
    const USUAL: usize = 64 * 1024;
    let (read, write) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    let enlarged = rustix::pipe::fcntl_setpipe_size(&write, capacity).is_ok();
    if !enlarged && rustix::pipe::fcntl_getpipe_size(&write)? < USUAL {
        return Err(Errno::NOBUFS);
    }
    Ok((read, write))
}

/// Copies bytes out of a pipe; returns their number.
///
/// # Errors
/// `AGAIN` if it is empty.
pub(crate) fn read_pipe(pipe: BorrowedFd<'_>, bytes: &mut [u8]) -> Result<usize, Errno> {
    rustix::io::read(pipe, bytes)
}

/// Sends as much as the kernel takes at once; returns the number of bytes.
///
/// # Errors
/// `AGAIN` if there is no room, or the error of the connection.
pub(crate) fn send_now(fd: BorrowedFd<'_>, bytes: &[IoSlice<'_>]) -> Result<usize, Errno> {
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    rustix::net::sendmsg(fd, bytes, &mut SendAncillaryBuffer::default(), flags)
}

/// Receives what has arrived; returns the number of bytes, which is 0 if there are none yet and at
/// the end of input.
///
/// # Errors
/// The error of the connection.
pub(crate) fn receive_now(
    fd: BorrowedFd<'_>,
    rooms: &mut [IoSliceMut<'_>],
) -> Result<usize, Errno> {
    let mut control = RecvAncillaryBuffer::default();
    match rustix::net::recvmsg(fd, rooms, &mut control, RecvFlags::DONTWAIT) {
        Err(Errno::AGAIN | Errno::INTR) => Ok(0),
        result => result.map(|message| message.bytes),
    }
}

/// Moves up to `count` bytes from a socket to a pipe, or the other way, without copying them;
/// returns 0 at the end of input.
///
/// # Errors
/// `AGAIN` when there is nothing to move, or no room.
pub(crate) fn splice(
    from: BorrowedFd<'_>,
    to: BorrowedFd<'_>,
    count: usize,
) -> Result<usize, Errno> {
    rustix::pipe::splice(from, None, to, None, count, SpliceFlags::NONBLOCK)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn connection_that_was_reset_awaits_no_acknowledgement() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (receiver, _) = listener.accept().unwrap();
        sender.set_nonblocking(true).unwrap();
        while sender.write(&[0; 1 << 14]).is_ok() {}
        assert!(unacknowledged(sender.as_fd()) > Some(0));
        assert!(socket_memory(sender.as_fd()) > 1 << 14);
        assert!(socket_memory(receiver.as_fd()) > 1 << 14);

        reset_on_close(receiver.as_fd());
        drop(receiver);
        let mut polled = [PollFd::new(&sender, PollFlags::HUP)];
        rustix::event::poll(&mut polled, None).unwrap();
        assert_eq!(unacknowledged(sender.as_fd()), Some(0));
        assert_eq!(time_since_delivery(sender.as_fd()), None);
    }

    #[test]
    fn pipes_below_the_full_size_are_not_used() {
        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
        let without_privileges = std::thread::spawn(|| {
            let mut own = capabilities(None).unwrap();
            own.effective = CapabilitySet::empty();
            set_capabilities(None, own).unwrap();
            let made = (0..400).map_while(|_| pipe(1 << 20).ok());
            made.map(|(_, write)| (rustix::pipe::fcntl_getpipe_size(&write).unwrap(), write))
                .collect::<Vec<_>>()
        });
        let made = without_privileges.join().unwrap();
        assert!(made.len() < 400, "there is a limit");
        assert!(made.iter().all(|(bytes, _)| *bytes >= 1 << 16));
    }
}
