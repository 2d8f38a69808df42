#![allow(unsafe_code)]
//! The UDP sockets of one address, and the program with which the kernel chooses among them.
//!
//! By itself the kernel chooses by the addresses of a packet, so a client that moves would reach
//! another worker. The program reads the number of the socket from the id of the QUIC connection
//! (`base::connection_id`). It is classic BPF, which needs no privilege.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JGE,
    BPF_JMP, BPF_JSET, BPF_LD, BPF_LDX, BPF_LEN, BPF_MEM, BPF_MOD, BPF_MSH, BPF_MUL, BPF_RET,
    BPF_RSH, BPF_ST, BPF_W, BPF_X, BPF_XOR, sock_filter,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use weir_base::connection_id::{ID_BYTES, NUMBER_MASK, PortSecret};

/// Makes `BPF_RET` return the accumulator.
const BPF_A: u32 = 0x10;

/// The offset of the IP header. Offset 0 is the first byte after the UDP header.
const IP_HEADER: u32 = libc::SKF_NET_OFF as u32;

/// The distance of a jump to the instructions for new clients, until it is known.
const TO_NEW: u8 = u8::MAX;

/// The rule by which the kernel steers the packets for an address to sockets. Sockets are numbered
/// in the order in which they were bound.
#[derive(Clone, Debug)]
pub struct PacketSteering {
    pub secret: PortSecret,
    /// The sockets that get the packets whose ids name them.
    pub by_id: Range<u32>,
    /// The sockets that get all other packets, by the address and port of the client.
    pub by_address: Range<u32>,
}

/// Opens a UDP socket. With `share`, it joins the other sockets of its address.
///
/// # Errors
/// If the address is in use or not permitted.
pub fn bind(address: SocketAddr, share: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = rustix::net::socket_with(family, SocketType::DGRAM, flags, None)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&fd, true)?;
    }
    sockopt::set_socket_reuseport(&fd, share)?;
    rustix::net::bind(&fd, &address)?;
    Ok(fd)
}

/// Checks that this machine accepts the program.
///
/// # Errors
/// If it does not, as under some sandboxes.
pub fn probe() -> io::Result<()> {
    let steering = PacketSteering {
        secret: PortSecret([1; 32]),
        by_id: 0..1,
        by_address: 0..1,
    };
    steering.attach(bind(([0, 0, 0, 0], 0).into(), true)?.as_fd())
}

impl PacketSteering {
    /// Replaces the program of all sockets that share the address of `fd`.
    ///
    /// # Errors
    /// If the kernel rejects it.
    pub fn attach(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        let is_ipv6 = sockopt::socket_domain(fd)? == AddressFamily::INET6;
        let mut instructions = self.choose_by_id();
        let count = instructions.len();
        for (at, instruction) in instructions.iter_mut().enumerate() {
            for distance in [&mut instruction.jt, &mut instruction.jf] {
                if *distance == TO_NEW {
                    *distance = (count - at - 1) as u8;
                }
            }
        }
        instructions.extend(self.choose_by_address(is_ipv6));
        let program = libc::sock_fprog {
            len: instructions.len() as u16,
            filter: instructions.as_mut_ptr(),
        };
        // SAFETY: the kernel copies `program` and the `len` instructions that it points to, which
        // outlive the call; the descriptor is open because it is borrowed.
        let result = unsafe {
            libc::setsockopt(
                fd.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_ATTACH_REUSEPORT_CBPF,
                (&raw const program).cast(),
                size_of_val(&program) as libc::socklen_t,
            )
        };
        match result {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Returns the instructions that do what `destination_id` and `PortSecret::decode` do.
    fn choose_by_id(&self) -> Vec<sock_filter> {
        let [xor, first, second] = self.secret.hash_keys();
        vec![
            // A load beyond the end would choose socket 0.
            step(BPF_LD | BPF_W | BPF_LEN, 0),
            jump(BPF_JGE, 6 + ID_BYTES as u32, 0, TO_NEW),
            // X becomes the offset of the id: 1 in a short header, 6 in a long one.
            step(BPF_LD | BPF_B | BPF_ABS, 0),
            jump(BPF_JSET, 0x80, 2, 0),
            step(BPF_LDX | BPF_IMM, 1),
            step(BPF_JMP | BPF_JA, 3),
            step(BPF_LD | BPF_B | BPF_ABS, 5),
            jump(BPF_JEQ, ID_BYTES as u32, 0, TO_NEW),
            step(BPF_LDX | BPF_IMM, 6),
            // M[1] becomes the masked number.
            step(BPF_LD | BPF_W | BPF_IND, 4),
            step(BPF_ALU | BPF_AND, NUMBER_MASK),
            step(BPF_ST, 1),
            // A becomes the mask, and then the number.
            step(BPF_LD | BPF_W | BPF_IND, 0),
            step(BPF_ALU | BPF_XOR, xor),
            step(BPF_ALU | BPF_MUL, first),
            step(BPF_ST, 0),
            step(BPF_ALU | BPF_RSH, 15),
            step(BPF_LDX | BPF_MEM, 0),
            step(BPF_ALU | BPF_XOR | BPF_X, 0),
            step(BPF_ALU | BPF_MUL, second),
            step(BPF_ALU | BPF_RSH, 8),
            step(BPF_LDX | BPF_MEM, 1),
            step(BPF_ALU | BPF_XOR | BPF_X, 0),
            jump(BPF_JGE, self.by_id.start, 0, TO_NEW),
            jump(BPF_JGE, self.by_id.end, TO_NEW, 0),
            step(BPF_RET | BPF_A, 0),
        ]
    }

    /// Returns the instructions that hash the client's port and the last 4 bytes of its address.
    fn choose_by_address(&self, is_ipv6: bool) -> [sock_filter; 11] {
        // X becomes the length of the IP header.
        let (header_length, source) = if is_ipv6 {
            (step(BPF_LDX | BPF_IMM, 40), 20)
        } else {
            (step(BPF_LDX | BPF_B | BPF_MSH, IP_HEADER), 12)
        };
        [
            header_length,
            step(BPF_LD | BPF_H | BPF_IND, IP_HEADER),
            step(BPF_ST, 0),
            step(BPF_LD | BPF_W | BPF_ABS, IP_HEADER + source),
            step(BPF_LDX | BPF_MEM, 0),
            step(BPF_ALU | BPF_ADD | BPF_X, 0),
            step(BPF_ALU | BPF_MUL, 0x9e37_79b1),
            step(BPF_ALU | BPF_RSH, 16),
            step(BPF_ALU | BPF_MOD, self.by_address.len() as u32),
            step(BPF_ALU | BPF_ADD, self.by_address.start),
            step(BPF_RET | BPF_A, 0),
        ]
    }
}

fn step(code: u32, constant: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: constant,
    }
}

/// Compares the accumulator with a constant, and skips as many instructions as the result says.
fn jump(comparison: u32, constant: u32, if_true: u8, if_false: u8) -> sock_filter {
    sock_filter {
        jt: if_true,
        jf: if_false,
        ..step(BPF_JMP | comparison, constant)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::UdpSocket;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    /// Sends a packet from a new port; returns the socket that receives it.
    fn receiver_of(sockets: &[UdpSocket], packet: &[u8]) -> u32 {
        let address = sockets[0].local_addr().unwrap();
        let client = UdpSocket::bind((address.ip(), 0)).unwrap();
        client.send_to(packet, address).unwrap();
        let polled = sockets.iter().map(|it| PollFd::new(it, PollFlags::IN));
        let patience = Timespec {
            tv_sec: 10,
            tv_nsec: 0,
        };
        poll(&mut polled.collect::<Vec<_>>(), Some(&patience)).unwrap();
        let found = sockets.iter().position(|it| it.recv(&mut [0; 64]).is_ok());
        found.unwrap() as u32
    }

    #[test]
    fn kernel_obeys_ids_and_spreads_other_packets_over_the_newest_sockets() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            // The machine may lack IPv6.
            let Ok(alone) = UdpSocket::bind(host) else {
                continue;
            };
            let address = alone.local_addr().unwrap();
            drop(alone);
            let sockets: Vec<UdpSocket> = (0..8)
                .map(|_| bind(address, true).unwrap().into())
                .collect();
            let secret = PortSecret(std::array::from_fn(|at| (at * 53 + 7) as u8));
            let steering = PacketSteering {
                secret,
                by_id: 2..8,
                by_address: 4..6,
            };
            steering.attach(sockets[0].as_fd()).unwrap();
            let mut others = BTreeSet::new();
            for round in 0..160_u32 {
                let random = u64::from(round).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let number = round % 10;
                let id = secret.encode(random.to_be_bytes(), number);
                for header in [&[0x40][..], &[0xc0, 0, 0, 0, 1, 8]] {
                    let receiver = receiver_of(&sockets, &[header, &id, &[0; 20]].concat());
                    if steering.by_id.contains(&number) {
                        assert_eq!(receiver, number);
                    } else {
                        others.insert(receiver);
                    }
                }
            }
            others.insert(receiver_of(&sockets, b"short"));
            assert_eq!(others, BTreeSet::from([4, 5]));
        }
    }
}
